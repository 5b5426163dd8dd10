/* Part of kernels_body.h: convolution. */
static void pack_conv(void *const *p, const void *params)
{
    const struct conv_params *q = params;
    const float *w = p[0];
    float *pack = p[1];
    uint32_t ci = q->in.channels, co = q->out.channels, cop = q->out.cp;
    memset(pack, 0, (size_t)9 * q->in.cp * cop * sizeof *pack);
    for (uint32_t o = 0; o < co; o++)
        for (uint32_t i = 0; i < ci; i++)
            for (uint32_t k = 0; k < 9; k++)
                pack[((size_t)k * ci + i) * cop + o] = w[((size_t)o * ci + i) * 9 + k];
}

static void pack_conv_dx(void *const *p, const void *params)
{
    const struct conv_params *q = params;
    const float *w = p[0];
    float *pack = p[1];
    uint32_t ci = q->in.channels, co = q->out.channels, cip = q->in.cp;
    memset(pack, 0, (size_t)9 * q->out.cp * cip * sizeof *pack);
    for (uint32_t o = 0; o < co; o++)
        for (uint32_t i = 0; i < ci; i++)
            for (uint32_t k = 0; k < 9; k++)
                pack[((size_t)(8 - k) * co + o) * cip + i] = w[((size_t)o * ci + i) * 9 + k];
}

/* `pixels` neighbouring output pixels, `vectors` vectors of 8 output channels; the loops unroll
 * into registers. */
INLINE void conv_block(const float *x, size_t row, uint32_t cp, uint32_t ci, const float *w,
                       uint32_t cop, float *y, const unsigned pixels, const unsigned vectors)
{
    v8 acc[PB][3];
    for (unsigned p = 0; p < pixels; p++)
        for (unsigned v = 0; v < vectors; v++)
            acc[p][v] = splat8(0);
    for (unsigned ky = 0; ky < 3; ky++)
        for (unsigned kx = 0; kx < 3; kx++) {
            const float *xp = x + ky * row + kx * cp;
            for (uint32_t i = 0; i < ci; i++, w += cop)
                for (unsigned v = 0; v < vectors; v++) {
                    v8 wv = *(const v8 *)(w + 8 * v);
                    for (unsigned p = 0; p < pixels; p++)
                        acc[p][v] += splat8(xp[p * cp + i]) * wv;
                }
        }
    for (unsigned p = 0; p < pixels; p++)
        for (unsigned v = 0; v < vectors; v++)
            *(v8 *)(y + (size_t)p * cop + 8 * v) = acc[p][v];
}

#ifdef WIDE
typedef float v16 __attribute__((vector_size(64), aligned(4), may_alias));
INLINE void conv_block_wide(const float *x, size_t row, uint32_t cp, uint32_t ci, const float *w,
                            uint32_t cop, float *y, const unsigned pixels)
{
    v16 acc[PB][3], zero = {0};
    for (unsigned p = 0; p < pixels; p++)
        for (unsigned v = 0; v < 3; v++)
            acc[p][v] = zero;
    for (unsigned ky = 0; ky < 3; ky++)
        for (unsigned kx = 0; kx < 3; kx++) {
            const float *xp = x + ky * row + kx * cp;
            for (uint32_t i = 0; i < ci; i++, w += cop)
                for (unsigned v = 0; v < 3; v++) {
                    v16 wv = *(const v16 *)(w + 16 * v);
                    for (unsigned p = 0; p < pixels; p++)
                        acc[p][v] += (zero + xp[p * cp + i]) * wv;
                }
        }
    for (unsigned p = 0; p < pixels; p++)
        for (unsigned v = 0; v < 3; v++)
            *(v16 *)(y + (size_t)p * cop + 16 * v) = acc[p][v];
}
#endif

static void conv_row(const float *x, size_t row, uint32_t cp, uint32_t ci, const float *pack,
                     uint32_t cop, float *y, uint32_t width)
{
    uint32_t c = 0;
#ifdef WIDE
    for (; c + 48 <= cop; c += 48) {
        uint32_t i = 0;
        for (; i + PB <= width; i += PB)
            conv_block_wide(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c,
                            PB);
        for (; i < width; i++)
            conv_block_wide(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c,
                            1);
    }
#endif
    for (; c + 24 <= cop; c += 24) {
        uint32_t i = 0;
        for (; i + PB <= width; i += PB)
            conv_block(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c, PB,
                       3);
        for (; i < width; i++)
            conv_block(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c, 1,
                       3);
    }
    for (; c < cop; c += 8) {
        uint32_t i = 0;
        for (; i + PB <= width; i += PB)
            conv_block(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c, PB,
                       1);
        for (; i < width; i++)
            conv_block(x + (size_t)i * cp, row, cp, ci, pack + c, cop, y + (size_t)i * cop + c, 1,
                       1);
    }
}

static void conv(void *const *p, const void *params)
{
    const struct conv_params *q = params;
    for (uint32_t n = 0; n < q->count; n++) {
        const float *x = (const float *)p[0] + n * image_elems(q->in);
        float *y = (float *)p[2] + n * image_elems(q->out);
        zero_border(y, q->out);
        for (uint32_t r = 0; r < q->out.height; r++)
            conv_row(x + r * row_of(q->in), row_of(q->in), q->in.cp, q->in.channels, p[1],
                     q->out.cp, y + interior(q->out) + r * row_of(q->out), q->out.width);
    }
}

/* Weight gradient of up to GR (tap, input channel) pairs against 24 or 8 output channels, over one
 * image. */
INLINE void conv_dw_block(const float *x, const float *dy, struct image_shape in,
                          struct image_shape out, const size_t *offset, float *dw, uint32_t cop,
                          const unsigned rows, const unsigned vectors)
{
    v8 acc[GR][3];
    for (unsigned r = 0; r < rows; r++)
        for (unsigned v = 0; v < vectors; v++)
            acc[r][v] = *(const v8 *)(dw + (size_t)r * cop + 8 * v);
    for (uint32_t h = 0; h < out.height; h++) {
        const float *xr = x + h * row_of(in), *dr = dy + interior(out) + h * row_of(out);
        for (uint32_t i = 0; i < out.width; i++, xr += in.cp, dr += cop) {
            v8 d[3];
            for (unsigned v = 0; v < vectors; v++)
                d[v] = *(const v8 *)(dr + 8 * v);
            for (unsigned r = 0; r < rows; r++) {
                v8 xv = splat8(xr[offset[r]]);
                for (unsigned v = 0; v < vectors; v++)
                    acc[r][v] += xv * d[v];
            }
        }
    }
    for (unsigned r = 0; r < rows; r++)
        for (unsigned v = 0; v < vectors; v++)
            *(v8 *)(dw + (size_t)r * cop + 8 * v) = acc[r][v];
}

#ifdef WIDE
INLINE void conv_dw_block_wide(const float *x, const float *dy, struct image_shape in,
                               struct image_shape out, const size_t *offset, float *dw,
                               uint32_t cop, const unsigned rows)
{
    v16 acc[GR][3], zero = {0};
    for (unsigned r = 0; r < rows; r++)
        for (unsigned v = 0; v < 3; v++)
            acc[r][v] = *(const v16 *)(dw + (size_t)r * cop + 16 * v);
    for (uint32_t h = 0; h < out.height; h++) {
        const float *xr = x + h * row_of(in), *dr = dy + interior(out) + h * row_of(out);
        for (uint32_t i = 0; i < out.width; i++, xr += in.cp, dr += cop) {
            v16 d0 = *(const v16 *)dr, d1 = *(const v16 *)(dr + 16), d2 = *(const v16 *)(dr + 32);
            for (unsigned r = 0; r < rows; r++) {
                v16 xv = zero + xr[offset[r]];
                acc[r][0] += xv * d0;
                acc[r][1] += xv * d1;
                acc[r][2] += xv * d2;
            }
        }
    }
    for (unsigned r = 0; r < rows; r++)
        for (unsigned v = 0; v < 3; v++)
            *(v16 *)(dw + (size_t)r * cop + 16 * v) = acc[r][v];
}
#endif

static void conv_dw_rows(const float *x, const float *dy, struct image_shape in,
                         struct image_shape out, const size_t *offset, float *dw, uint32_t rows)
{
    uint32_t c = 0, cop = out.cp;
#ifdef WIDE
    for (; c + 48 <= cop; c += 48) {
        if (rows == GR)
            conv_dw_block_wide(x, dy + c, in, out, offset, dw + c, cop, GR);
        else
            for (uint32_t r = 0; r < rows; r++)
                conv_dw_block_wide(x, dy + c, in, out, offset + r, dw + r * cop + c, cop, 1);
    }
#endif
    for (; c + 24 <= cop; c += 24) {
        if (rows == GR)
            conv_dw_block(x, dy + c, in, out, offset, dw + c, cop, GR, 3);
        else
            for (uint32_t r = 0; r < rows; r++)
                conv_dw_block(x, dy + c, in, out, offset + r, dw + r * cop + c, cop, 1, 3);
    }
    for (; c < cop; c += 8)
        for (uint32_t r = 0; r < rows; r++)
            conv_dw_block(x, dy + c, in, out, offset + r, dw + r * cop + c, cop, 1, 1);
}

static void conv_dw(void *const *p, const void *params)
{
    const struct conv_params *q = params;
    struct image_shape in = q->in, out = q->out;
    float *dw = p[2], *scratch = p[3];
    uint32_t pairs = 9 * in.channels;
    memset(scratch, 0, (size_t)pairs * out.cp * sizeof *scratch);
    for (uint32_t n = 0; n < q->count; n++) {
        const float *dy = (const float *)p[0] + n * image_elems(out),
                    *x = (const float *)p[1] + n * image_elems(in);
        for (uint32_t first = 0; first < pairs; first += GR) {
            size_t offset[GR];
            uint32_t rows = pairs - first < GR ? pairs - first : GR;
            for (uint32_t r = 0; r < rows; r++) {
                uint32_t tap = (first + r) / in.channels, i = (first + r) % in.channels;
                offset[r] = (tap / 3) * row_of(in) + (tap % 3) * in.cp + i;
            }
            conv_dw_rows(x, dy, in, out, offset, scratch + (size_t)first * out.cp, rows);
        }
    }
    for (uint32_t o = 0; o < out.channels; o++)
        for (uint32_t i = 0; i < in.channels; i++)
            for (uint32_t k = 0; k < 9; k++)
                dw[((size_t)o * in.channels + i) * 9 + k] =
                    scratch[((size_t)k * in.channels + i) * out.cp + o];
}
