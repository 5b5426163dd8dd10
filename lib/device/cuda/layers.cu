/* The built-in models' layers that no library computes. lib/device/layers.h lists their arguments.
 *
 * The kernels of batch norm and pooling have a grid of (channels, parts). A sum over a channel
 * takes two kernels: the first writes one partial sum per block, and the second adds them in order.
 * So no kernel needs atomic additions, whose order would change from run to run. */
#include "lib/device/cuda/kernel.cuh"
#include "lib/device/layers_abi.h"

#define LAYER_WARPS (LAYER_THREADS / WARP)

/* Thread 0 gets the sums over all threads of the block. A kernel may call this only once. */
template <unsigned N> DEVICE void sum_over_block(double (&value)[N])
{
    SHARED(double, of_warp, N *LAYER_WARPS);
    for (unsigned k = 0; k < N; k++) {
        for (unsigned distance = WARP / 2; distance > 0; distance /= 2)
            value[k] += __shfl_down_sync(WHOLE_WARP, value[k], distance);
        if (threadIdx.x % WARP == 0)
            of_warp[threadIdx.x / WARP * N + k] = value[k];
    }
    __syncthreads();
    for (unsigned warp = 1; threadIdx.x == 0 && warp < LAYER_WARPS; warp++)
        for (unsigned k = 0; k < N; k++)
            value[k] += of_warp[warp * N + k];
}

DEVICE void write_part(ptr<double> sums, double (&value)[2])
{
    sum_over_block(value);
    for (unsigned k = 0; threadIdx.x == 0 && k < 2; k++)
        sums[(blockIdx.x * LAYER_PARTS_MAX + blockIdx.y) * 2 + k] = value[k];
}

DEVICE double add_parts(ptr<const double> sums, unsigned k)
{
    double sum = 0;
    for (unsigned part = 0; part < gridDim.y; part++)
        sum += sums[(blockIdx.x * LAYER_PARTS_MAX + part) * 2 + k];
    return sum;
}

/* The threads of all blocks of a channel take its values in turn. */
DEVICE uint32_t first_value()
{
    return blockIdx.y * LAYER_THREADS + threadIdx.x;
}

DEVICE uint32_t next_value(uint32_t i)
{
    return i + gridDim.y * LAYER_THREADS;
}

struct pixel {
    uint32_t plane, row, column; /* plane: sample * channels + channel */
};

/* Value i of the block's channel, in images of the given size. */
DEVICE pixel pixel_of(uint32_t i, uint32_t height, uint32_t width)
{
    return {i / (height * width) * gridDim.x + blockIdx.x, i / width % height, i % width};
}

DEVICE uint32_t index_of(pixel at, uint32_t height, uint32_t width)
{
    return (at.plane * height + at.row) * width + at.column;
}

DEVICE pixel in_window(pixel window, uint32_t position)
{
    return {window.plane, 2 * window.row + position / 2, 2 * window.column + position % 2};
}

KERNEL(layer_normalize, layer_params)
{
    ptr<const uint8_t> pixels = ARG(const uint8_t, 0);
    ptr<float> y = ARG(float, 1);
    float scale = p.scale[blockIdx.x], shift = p.shift[blockIdx.x];
    for (uint32_t i = first_value(); i < p.count * p.height * p.width; i = next_value(i)) {
        uint32_t at = index_of(pixel_of(i, p.height, p.width), p.height, p.width);
        y[at] = fmaf((float)pixels[at], scale, shift);
    }
}

/* A block computes the 3 x 3 weights between one input channel and LAYER_FILTERS output channels.
 * Its threads take the pixels in turn. */
#define TAPS 9u
#define WEIGHTS (LAYER_FILTERS * TAPS)
KERNEL(layer_conv_dw, layer_params)
{
    ptr<const float> x = ARG(const float, 0), dy = ARG(const float, 2);
    ptr<float> dw = ARG(float, 1);
    const uint32_t pitch = WEIGHTS + 1; /* odd, to avoid bank conflicts */
    uint32_t first = blockIdx.y * LAYER_FILTERS, area = p.height * p.width;
    SHARED(float, of_thread, pitch *LAYER_THREADS);
    float sum[WEIGHTS] = {0};
    for (uint32_t i = threadIdx.x; i < p.count * area; i += LAYER_THREADS) {
        pixel center = pixel_of(i, p.height, p.width);
        float around[TAPS];
#pragma unroll
        for (uint32_t k = 0; k < TAPS; k++) {
            /* Above and left of the image, the unsigned coordinates wrap around. */
            pixel at = {center.plane, center.row + k / 3 - 1, center.column + k % 3 - 1};
            bool inside = at.row < p.height && at.column < p.width;
            around[k] = inside ? x[index_of(at, p.height, p.width)] : 0.0f;
        }
#pragma unroll
        for (uint32_t f = 0; f < LAYER_FILTERS; f++) {
            uint32_t plane = i / area * p.outputs + first + f;
            float g = first + f < p.outputs ? dy[plane * area + i % area] : 0.0f;
#pragma unroll
            for (uint32_t k = 0; k < TAPS; k++)
                sum[f * TAPS + k] = fmaf(g, around[k], sum[f * TAPS + k]);
        }
    }
#pragma unroll
    for (uint32_t k = 0; k < WEIGHTS; k++)
        of_thread[threadIdx.x * pitch + k] = sum[k];
    __syncthreads();
    uint32_t weight = threadIdx.x, output = first + weight / TAPS;
    if (weight >= WEIGHTS || output >= p.outputs)
        return;
    float total = 0;
    for (uint32_t thread = 0; thread < LAYER_THREADS; thread++)
        total += of_thread[thread * pitch + weight];
    dw[(output * p.channels + blockIdx.x) * TAPS + weight % TAPS] = total;
}

/* Sums in double let one pass give both mean and variance without cancellation. */
KERNEL(layer_norm_sums, layer_params)
{
    ptr<const float> x = ARG(const float, 0);
    double sum[2] = {0, 0};
    for (uint32_t i = first_value(); i < p.count * p.height * p.width; i = next_value(i)) {
        double v = x[index_of(pixel_of(i, p.height, p.width), p.height, p.width)];
        sum[0] += v;
        sum[1] += v * v;
    }
    write_part(ARG(double, 1), sum);
}

KERNEL(layer_pool, layer_params)
{
    ptr<const float> x = ARG(const float, 0), gamma = ARG(const float, 3);
    ptr<const float> beta = ARG(const float, 4), running_mean = ARG(const float, 7);
    ptr<const float> running_variance = ARG(const float, 8);
    ptr<float> y = ARG(float, 1), stats = ARG(float, 6);
    ptr<uint8_t> where = ARG(uint8_t, 2);
    ptr<const double> sums = ARG(const double, 5);
    uint32_t c = blockIdx.x, height = p.height / 2, width = p.width / 2;
    SHARED(float, line, 2);
    if (gamma && threadIdx.x == 0) {
        double n = p.count * p.height * p.width;
        double mean = sums ? add_parts(sums, 0) / n : running_mean[c];
        double variance = sums ? add_parts(sums, 1) / n - mean * mean : running_variance[c];
        variance = variance < 0 ? 0 : variance;
        float inverse = (float)(1 / sqrt(variance + p.eps)), slope = gamma[c] * inverse;
        line[0] = slope;
        line[1] = beta[c] - (float)mean * slope;
        if (stats && blockIdx.y == 0) {
            stats[c * LAYER_STATS + STAT_MEAN] = (float)mean;
            stats[c * LAYER_STATS + STAT_INVERSE_DEVIATION] = inverse;
            stats[c * LAYER_STATS + STAT_UNBIASED_VARIANCE] = (float)(variance * n / (n - 1));
        }
    }
    __syncthreads();
    float scale = gamma ? (float)line[0] : 1.0f, shift = gamma ? (float)line[1] : 0.0f;
    for (uint32_t i = first_value(); i < p.count * height * width; i = next_value(i)) {
        pixel window = pixel_of(i, height, width);
        uint32_t best = LAYER_CUT;
        float top = 0;
        for (uint32_t k = 0; k < 4; k++) {
            float v = fmaf(x[index_of(in_window(window, k), p.height, p.width)], scale, shift);
            best = v > top ? k : best;
            top = v > top ? v : top;
        }
        y[index_of(window, height, width)] = top;
        where[index_of(window, height, width)] = (uint8_t)best;
    }
}

/* The partial sums of dgamma and dbeta. Only the maximum of a window has a gradient. */
KERNEL(layer_pool_sums, layer_params)
{
    ptr<const float> dy = ARG(const float, 0), x = ARG(const float, 2), stats = ARG(const float, 3);
    ptr<const uint8_t> where = ARG(const uint8_t, 1);
    uint32_t height = p.height / 2, width = p.width / 2;
    float mean = stats[blockIdx.x * LAYER_STATS + STAT_MEAN];
    float inverse = stats[blockIdx.x * LAYER_STATS + STAT_INVERSE_DEVIATION];
    double sum[2] = {0, 0};
    for (uint32_t i = first_value(); i < p.count * height * width; i = next_value(i)) {
        pixel window = pixel_of(i, height, width);
        uint32_t at = index_of(window, height, width), best = where[at];
        if (best == LAYER_CUT)
            continue;
        float g = dy[at], v = x[index_of(in_window(window, best), p.height, p.width)];
        sum[0] += g * ((v - mean) * inverse);
        sum[1] += g;
    }
    write_part(ARG(double, 4), sum);
}

/* With g as the gradient behind the norm, and xhat = (x - mean) * inverse:
 * dx = gamma * inverse * (g - xhat * dgamma / n - dbeta / n). */
KERNEL(layer_pool_grad, layer_params)
{
    ptr<const float> dy = ARG(const float, 0), x = ARG(const float, 3), stats = ARG(const float, 4);
    ptr<const float> gamma = ARG(const float, 6);
    ptr<const uint8_t> where = ARG(const uint8_t, 1);
    ptr<const double> sums = ARG(const double, 5);
    ptr<float> dx = ARG(float, 2);
    uint32_t c = blockIdx.x, n = p.count * p.height * p.width;
    uint32_t height = p.height / 2, width = p.width / 2;
    float mean = gamma ? stats[c * LAYER_STATS + STAT_MEAN] : 0.0f;
    SHARED(float, factor, 3);
    if (gamma && threadIdx.x == 0) {
        double dgamma = add_parts(sums, 0), dbeta = add_parts(sums, 1);
        double inverse = stats[c * LAYER_STATS + STAT_INVERSE_DEVIATION];
        double slope = gamma[c] * inverse;
        factor[0] = (float)slope;
        factor[1] = (float)(-slope * inverse * dgamma / n);
        factor[2] = (float)(-slope * dbeta / n);
        if (blockIdx.y == 0) {
            ARG(float, 7)[c] = (float)dgamma;
            ARG(float, 8)[c] = (float)dbeta;
            ARG(float, 9)[c] = (float)p.count * mean;
            ARG(float, 10)[c] = (float)p.count * stats[c * LAYER_STATS + STAT_UNBIASED_VARIANCE];
        }
    }
    __syncthreads();
    for (uint32_t i = first_value(); i < n; i = next_value(i)) {
        pixel own = pixel_of(i, p.height, p.width);
        pixel window = {own.plane, own.row / 2, own.column / 2};
        uint32_t at = index_of(own, p.height, p.width), from = index_of(window, height, width);
        /* The last row or column of an odd image is in no window. */
        bool chosen = window.row < height && window.column < width &&
                      (uint32_t)where[from] == own.row % 2 * 2 + own.column % 2;
        float g = chosen ? dy[from] : 0.0f;
        dx[at] = gamma ? fmaf(factor[0], g, fmaf(factor[1], x[at] - mean, factor[2])) : g;
    }
}

/* A block takes LAYER_COLUMNS columns, and its groups of threads take the rows in turn. */
KERNEL(layer_bias_grad, layer_params)
{
    ptr<float> dy = ARG(float, 0), dbias = ARG(float, 1);
    ptr<const float> y = ARG(const float, 2);
    const uint32_t groups = LAYER_THREADS / LAYER_COLUMNS, group = threadIdx.x / LAYER_COLUMNS;
    uint32_t column = blockIdx.x * LAYER_COLUMNS + threadIdx.x % LAYER_COLUMNS;
    SHARED(float, of_thread, LAYER_THREADS);
    float sum = 0;
    for (uint32_t row = group; column < p.channels && row < p.count; row += groups) {
        uint32_t at = row * p.channels + column;
        if (!y || y[at] > 0.0f)
            sum += dy[at];
        else
            dy[at] = 0.0f;
    }
    of_thread[threadIdx.x] = sum;
    __syncthreads();
    if (group > 0 || column >= p.channels)
        return;
    for (uint32_t other = 1; other < groups; other++)
        sum += of_thread[other * LAYER_COLUMNS + threadIdx.x];
    dbias[column] = sum;
}

/* One block, with a thread per sample: a model has at most 256 classes. */
KERNEL(layer_loss, layer_params)
{
    ptr<const float> logits = ARG(const float, 0);
    ptr<const uint8_t> labels = ARG(const uint8_t, 1);
    ptr<double> totals = ARG(double, 2);
    ptr<float> dlogits = ARG(float, 3);
    double total[LAYER_TOTALS] = {0, 0, 0};
    for (uint32_t sample = threadIdx.x; sample < p.count; sample += LAYER_THREADS) {
        uint32_t row = sample * p.channels, label = labels[sample], best = 0;
        for (uint32_t k = 1; k < p.channels; k++)
            best = logits[row + k] > logits[row + best] ? k : best;
        float top = logits[row + best], sum = 0;
        for (uint32_t k = 0; k < p.channels; k++)
            sum += expf(logits[row + k] - top);
        for (uint32_t k = 0; dlogits && k < p.channels; k++)
            dlogits[row + k] = expf(logits[row + k] - top) / sum - (k == label ? 1.0f : 0.0f);
        double loss = (double)top - logits[row + label] + logf(sum);
        total[TOTAL_LOSS] += loss;
        total[TOTAL_CORRECT] += best == label;
        total[TOTAL_NONFINITE] += !isfinite(loss);
    }
    sum_over_block(total);
    for (unsigned k = 0; threadIdx.x == 0 && k < LAYER_TOTALS; k++)
        totals[k] = total[k];
}
