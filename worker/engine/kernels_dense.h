/* Part of kernels_body.h: dense layers. */
INLINE float sum_of(vf v)
{
    float s = 0;
    for (unsigned j = 0; j < VL; j++)
        s += v[j];
    return s;
}

/* y[m][n] = sum_k x[m][k] w[n][k]: `rows` x `cols` dot products side by side. */
INLINE void dot_block(const float *x, const float *w, uint32_t k_count, float *y, uint32_t y_stride,
                      const unsigned rows, const unsigned cols)
{
    vf acc[4][4];
    for (unsigned m = 0; m < rows; m++)
        for (unsigned n = 0; n < cols; n++)
            acc[m][n] = splat(0);
    uint32_t k = 0;
    for (; k + VL <= k_count; k += VL)
        for (unsigned n = 0; n < cols; n++) {
            vf wv = *(const vf *)(w + (size_t)n * k_count + k);
            for (unsigned m = 0; m < rows; m++)
                acc[m][n] += *(const vf *)(x + (size_t)m * k_count + k) * wv;
        }
    for (unsigned m = 0; m < rows; m++)
        for (unsigned n = 0; n < cols; n++) {
            float s = sum_of(acc[m][n]);
            for (uint32_t t = k; t < k_count; t++)
                s += x[(size_t)m * k_count + t] * w[(size_t)n * k_count + t];
            y[(size_t)m * y_stride + n] = s;
        }
}

static void dense(void *const *p, const void *params)
{
    const struct dense_params *q = params;
    const float *x = p[0], *w = p[1], *b = p[2];
    float *y = p[3];
    uint32_t n = 0;
    for (; n < q->out; n += n + 4 <= q->out ? 4 : 1) {
        unsigned cols = n + 4 <= q->out ? 4 : 1;
        uint32_t m = 0;
        for (; m + 4 <= q->count; m += 4)
            if (cols == 4)
                dot_block(x + (size_t)m * q->in, w + (size_t)n * q->in, q->in,
                          y + (size_t)m * q->out + n, q->out, 4, 4);
            else
                dot_block(x + (size_t)m * q->in, w + (size_t)n * q->in, q->in,
                          y + (size_t)m * q->out + n, q->out, 4, 1);
        for (; m < q->count; m++)
            if (cols == 4)
                dot_block(x + (size_t)m * q->in, w + (size_t)n * q->in, q->in,
                          y + (size_t)m * q->out + n, q->out, 1, 4);
            else
                dot_block(x + (size_t)m * q->in, w + (size_t)n * q->in, q->in,
                          y + (size_t)m * q->out + n, q->out, 1, 1);
    }
    for (uint32_t m = 0; m < q->count; m++)
        for (uint32_t k = 0; k < q->out; k++) {
            float v = y[(size_t)m * q->out + k] + b[k];
            y[(size_t)m * q->out + k] = q->relu && !(v > 0) ? 0 : v;
        }
}

/* c[i][k] = sum_j a[i * si + j * sj] b[j][k]: rows x (vectors * VL) outputs in registers. */
INLINE void axpy_block(const float *a, size_t si, size_t sj, const float *b, uint32_t j_count,
                       uint32_t width, float *c, const unsigned rows, const unsigned vectors)
{
    vf acc[4][4];
    for (unsigned i = 0; i < rows; i++)
        for (unsigned v = 0; v < vectors; v++)
            acc[i][v] = splat(0);
    for (uint32_t j = 0; j < j_count; j++)
        for (unsigned v = 0; v < vectors; v++) {
            vf bv = *(const vf *)(b + (size_t)j * width + VL * v);
            for (unsigned i = 0; i < rows; i++)
                acc[i][v] += splat(a[i * si + j * sj]) * bv;
        }
    for (unsigned i = 0; i < rows; i++)
        for (unsigned v = 0; v < vectors; v++)
            *(vf *)(c + (size_t)i * width + VL * v) = acc[i][v];
}

static void axpy_product(const float *a, size_t si, size_t sj, const float *b, float *c,
                         uint32_t i_count, uint32_t j_count, uint32_t width)
{
    uint32_t k = 0;
    for (; k + 4 * VL <= width; k += 4 * VL) {
        uint32_t i = 0;
        for (; i + 4 <= i_count; i += 4)
            axpy_block(a + i * si, si, sj, b + k, j_count, width, c + (size_t)i * width + k, 4, 4);
        for (; i < i_count; i++)
            axpy_block(a + i * si, si, sj, b + k, j_count, width, c + (size_t)i * width + k, 1, 4);
    }
    for (; k + VL <= width; k += VL) {
        uint32_t i = 0;
        for (; i + 4 <= i_count; i += 4)
            axpy_block(a + i * si, si, sj, b + k, j_count, width, c + (size_t)i * width + k, 4, 1);
        for (; i < i_count; i++)
            axpy_block(a + i * si, si, sj, b + k, j_count, width, c + (size_t)i * width + k, 1, 1);
    }
    for (; k < width; k++)
        for (uint32_t i = 0; i < i_count; i++) {
            float s = 0;
            for (uint32_t j = 0; j < j_count; j++)
                s += a[i * si + j * sj] * b[(size_t)j * width + k];
            c[(size_t)i * width + k] = s;
        }
}

static void dense_dx(void *const *p, const void *params)
{
    const struct dense_params *q = params;
    axpy_product(p[0], q->out, 1, p[1], p[2], q->count, q->out, q->in);
}

static void dense_dw(void *const *p, const void *params)
{
    const struct dense_params *q = params;
    const float *dy = p[0];
    float *db = p[3];
    axpy_product(dy, 1, q->out, p[1], p[2], q->out, q->count, q->in);
    for (uint32_t n = 0; n < q->out; n++) {
        float s = 0;
        for (uint32_t m = 0; m < q->count; m++)
            s += dy[(size_t)m * q->out + n];
        db[n] = s;
    }
}
