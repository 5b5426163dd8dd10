/* A dataset in memory: images and labels checked against each other, its content hash, its
 * normalization. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/cursor.h"
#include "worker/data/data.h"
#include "worker/data/idx.h"

static int check(const struct dataset *d, const char *images, const char *labels,
                 uint32_t label_count, uint32_t classes, struct err *err)
{
    if (label_count != d->count)
        return err_set(err, ERR_CORRUPT,
                       "%s has %u labels, but %s has %llu images; the numbers must be equal",
                       labels, label_count, images, (unsigned long long)d->count);
    for (uint64_t i = 0; classes && i < d->count; i++)
        if (d->labels[i] >= classes)
            return err_set(err, ERR_CORRUPT,
                           "%s: label %u at byte %llu, but the model has %u classes; raise "
                           "model.classes or correct the file%s",
                           labels, d->labels[i], (unsigned long long)(8 + i), classes,
                           memchr(d->labels, 0, d->count)
                               ? ""
                               : ". No label is 0, and labels must count from 0");
    return 0;
}

int dataset_open_idx(struct dataset *d, const char *images, const char *labels,
                     uint32_t expect_channels, uint32_t expect_height, uint32_t expect_width,
                     uint32_t classes, struct err *err)
{
    uint32_t dims[4], label_dims[4];
    struct dataset made = {0};
    int rc = idx_read(images, 3, 4, dims, &made.pixels, err);
    if (rc < 0)
        return rc;
    made.count = dims[0];
    made.channels = rc == 4 ? dims[1] : 1; /* N x H x W, or N x C x H x W */
    made.height = dims[rc - 2];
    made.width = dims[rc - 1];
    made.sample_bytes = made.channels * made.height * made.width;
    rc = 0;
    if (made.channels > 4)
        rc = err_set(err, ERR_USAGE,
                     "%s has images with %u channels; 1 to 4 are allowed, in the order channels, "
                     "height, width",
                     images, made.channels);
    else if ((expect_channels && expect_channels != made.channels) ||
             (expect_height && expect_height != made.height) ||
             (expect_width && expect_width != made.width))
        rc = err_set(err, ERR_USAGE,
                     "%s has images of %u x %u x %u, but model.input is %u x %u x %u", images,
                     made.channels, made.height, made.width, expect_channels, expect_height,
                     expect_width);
    if (rc == 0 && (rc = idx_read(labels, 1, 1, label_dims, &made.labels, err)) > 0)
        rc = 0;
    if (rc == 0)
        rc = check(&made, images, labels, label_dims[0], classes, err);
    if (rc < 0) {
        dataset_close(&made);
        return rc;
    }
    for (uint64_t i = 0; i < made.count; i++)
        if (made.labels[i] >= made.classes)
            made.classes = made.labels[i] + 1u;
    uint8_t head[20];
    struct writer w = writer_over(head, sizeof head);
    put_u64(&w, made.count);
    put_u32(&w, made.channels);
    put_u32(&w, made.height);
    put_u32(&w, made.width);
    struct sha256 *s = sha256_new();
    sha256_add(s, head, w.pos);
    sha256_add(s, made.pixels, made.count * made.sample_bytes);
    sha256_add(s, made.labels, made.count);
    sha256_end(s, made.sha256);
    *d = made;
    return 0;
}

void dataset_close(struct dataset *d)
{
    free(d->pixels);
    free(d->labels);
    *d = (struct dataset){0};
}

void dataset_normalization(const struct dataset *d, float mean[4], float deviation[4])
{
    uint64_t plane = (uint64_t)d->height * d->width;
    for (uint32_t c = 0; c < 4; c++) {
        mean[c] = 0;
        deviation[c] = 1;
        if (c >= d->channels)
            continue;
        uint64_t sum = 0, squares = 0; /* exact: 8 GiB of bytes squared fits 64 bits */
        for (uint64_t i = 0; i < d->count; i++) {
            const uint8_t *p = d->pixels + i * d->sample_bytes + c * plane;
            for (uint64_t k = 0; k < plane; k++) {
                sum += p[k];
                squares += (uint32_t)p[k] * p[k];
            }
        }
        double n = (double)(d->count * plane), m = (double)sum / n,
               variance = (double)squares / n - m * m;
        mean[c] = (float)(m / 255);
        deviation[c] = variance > 0 ? (float)(sqrt(variance) / 255) : 1;
    }
}
