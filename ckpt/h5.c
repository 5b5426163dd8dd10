/* A part holds, for each tensor that has blocks in it, one flat dataset with the run of elements it
 * covers (attribute `first`: where the run starts). In model.h5 a run becomes boxes of the tensor's
 * shape, since a run may start and end in the middle of a row. */
#include "ckpt/h5.h"

#include <hdf5.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/files.h"

#define CORE_INCREMENT ((size_t)1 << 20)
#define OUTLINE_PAGE ((size_t)4096)

static int fail(struct err *err, const char *what)
{
    return err_set(err, ERR_FAILED, "HDF5 cannot %s", what);
}

/* ---- files in memory ---- */
static hid_t access_list(void)
{
    hid_t fapl = H5Pcreate(H5P_FILE_ACCESS);
    H5Pset_fapl_core(fapl, CORE_INCREMENT, 0);
    /* The oldest superblock has no checksum, which H5Fget_file_image of 1.10 does not bring up to
     * date. */
    H5Pset_libver_bounds(fapl, H5F_LIBVER_EARLIEST, H5F_LIBVER_V110);
    return fapl;
}

static hid_t new_file(hid_t fapl)
{
    hid_t fcpl = H5Pcreate(H5P_FILE_CREATE);
    H5Pset_obj_track_times(fcpl, false);
    H5Eset_auto2(H5E_DEFAULT, NULL, NULL); /* errors come back as ours */
    hid_t file = H5Fcreate("memory", H5F_ACC_TRUNC, fcpl, fapl);
    H5Pclose(fcpl);
    H5Pclose(fapl);
    return file;
}

static int image_of(hid_t file, void **image, size_t *size, struct err *err)
{
    if (H5Fflush(file, H5F_SCOPE_GLOBAL) < 0)
        return fail(err, "finish a file in memory");
    ssize_t n = H5Fget_file_image(file, NULL, 0);
    void *bytes = n > 0 ? malloc((size_t)n) : NULL;
    if (!bytes || H5Fget_file_image(file, bytes, (size_t)n) != n) {
        free(bytes);
        return fail(err, "read the bytes of a file");
    }
    *image = bytes;
    *size = (size_t)n;
    return 0;
}

/* ---- outlines: a file driver that keeps what HDF5 itself writes, and no floats. Datasets get
 * their places; the floats are put there later, one block after the other ---- */
struct outline {
    uint8_t **page; /* of OUTLINE_PAGE bytes; NULL: zeros */
    size_t page_count;
    uint64_t size;
    bool finished; /* what is written when the file is closed does not count */
};
struct outline_file {
    H5FD_t hdf5; /* first, as HDF5 wants it */
    struct outline *o;
    haddr_t end, written;
};

static uint8_t *outline_page(struct outline *o, size_t i)
{
    if (i >= o->page_count) {
        size_t count = MAX(i + 1, 2 * o->page_count);
        uint8_t **more = realloc(o->page, count * sizeof *more);
        if (!more)
            return NULL;
        memset(more + o->page_count, 0, (count - o->page_count) * sizeof *more);
        o->page = more;
        o->page_count = count;
    }
    if (!o->page[i])
        o->page[i] = calloc(1, OUTLINE_PAGE);
    return o->page[i];
}

static H5FD_t *outline_open(const char *name, unsigned flags, hid_t fapl, haddr_t most)
{
    struct outline_file *f = calloc(1, sizeof *f);
    (void)name, (void)flags, (void)most;
    if (f)
        f->o = *(struct outline *const *)H5Pget_driver_info(fapl);
    return (H5FD_t *)f;
}
static herr_t outline_close(H5FD_t *file)
{
    free(file);
    return 0;
}
static haddr_t outline_end(const H5FD_t *file, H5FD_mem_t type)
{
    (void)type;
    return ((const struct outline_file *)file)->end;
}
static herr_t outline_set_end(H5FD_t *file, H5FD_mem_t type, haddr_t end)
{
    (void)type;
    ((struct outline_file *)file)->end = end;
    return 0;
}
static haddr_t outline_written(const H5FD_t *file, H5FD_mem_t type)
{
    (void)type;
    return ((const struct outline_file *)file)->written;
}
static herr_t outline_truncate(H5FD_t *file, hid_t dxpl, hbool_t closing)
{
    struct outline_file *f = (struct outline_file *)file;
    (void)dxpl, (void)closing;
    f->written = f->end;
    return 0;
}

static herr_t outline_read(H5FD_t *file, H5FD_mem_t type, hid_t dxpl, haddr_t at, size_t size,
                           void *to)
{
    const struct outline *o = ((const struct outline_file *)file)->o;
    (void)type, (void)dxpl;
    for (size_t done = 0, n; done < size; done += n) {
        size_t i = (at + done) / OUTLINE_PAGE, in = (at + done) % OUTLINE_PAGE;
        n = MIN(size - done, OUTLINE_PAGE - in);
        if (i < o->page_count && o->page[i])
            memcpy((uint8_t *)to + done, o->page[i] + in, n);
        else
            memset((uint8_t *)to + done, 0, n);
    }
    return 0;
}

static herr_t outline_write(H5FD_t *file, H5FD_mem_t type, hid_t dxpl, haddr_t at, size_t size,
                            const void *from)
{
    struct outline_file *f = (struct outline_file *)file;
    (void)type, (void)dxpl;
    for (size_t done = 0, n; done < size && !f->o->finished; done += n) {
        size_t in = (at + done) % OUTLINE_PAGE;
        uint8_t *page = outline_page(f->o, (at + done) / OUTLINE_PAGE);
        n = MIN(size - done, OUTLINE_PAGE - in);
        if (!page)
            return -1;
        memcpy(page + in, (const uint8_t *)from + done, n);
    }
    f->written = MAX(f->written, at + size);
    return 0;
}

static herr_t outline_query(const H5FD_t *file, unsigned long *flags)
{
    (void)file;
    /* As the driver for files in memory: these decide where things lie in a file. */
    *flags = H5FD_FEAT_AGGREGATE_METADATA | H5FD_FEAT_ACCUMULATE_METADATA | H5FD_FEAT_DATA_SIEVE |
             H5FD_FEAT_AGGREGATE_SMALLDATA;
    return 0;
}

static hid_t outline_driver(void)
{
    static const H5FD_class_t driver = {
#if H5_VERSION_GE(1, 13, 0)
        .version = H5FD_CLASS_VERSION,
        .value = 512, /* of those for drivers that are registered nowhere */
#endif
        .name = "viaduct-outline",
        .maxaddr = (haddr_t)INT64_MAX,
        .fc_degree = H5F_CLOSE_WEAK,
        .fapl_size = sizeof(struct outline *),
        .open = outline_open,
        .close = outline_close,
        .query = outline_query,
        .get_eoa = outline_end,
        .set_eoa = outline_set_end,
        .get_eof = outline_written,
        .read = outline_read,
        .write = outline_write,
        .truncate = outline_truncate,
        .fl_map = H5FD_FLMAP_DICHOTOMY};
    static hid_t id = -1;
    if (id < 0)
        id = H5FDregister(&driver);
    return id;
}

static void outline_free(struct outline *o)
{
    for (size_t i = 0; i < o->page_count; i++)
        free(o->page[i]);
    free(o->page);
}

static hid_t make_group(hid_t at, const char *name)
{
    hid_t gcpl = H5Pcreate(H5P_GROUP_CREATE);
    H5Pset_obj_track_times(gcpl, false);
    hid_t g = H5Gcreate2(at, name, H5P_DEFAULT, gcpl, H5P_DEFAULT);
    H5Pclose(gcpl);
    return g;
}

static int put_number(hid_t at, const char *name, uint64_t v)
{
    hid_t space = H5Screate(H5S_SCALAR),
          a = H5Acreate2(at, name, H5T_STD_U64LE, space, H5P_DEFAULT, H5P_DEFAULT);
    int rc = H5Awrite(a, H5T_NATIVE_UINT64, &v);
    H5Aclose(a);
    H5Sclose(space);
    return rc;
}

/* /parameters, /state, /optimizer/<slot>: of one tensor kind and column (0: weights, 1 + slot). */
static hid_t open_group(hid_t file, enum tensor_kind kind, uint32_t column,
                        const struct ckpt_meta *meta)
{
    char path[64];
    if (column)
        snprintf(path, sizeof path, "/optimizer/%s", meta->slot_name[column - 1]);
    return H5Gopen2(file,
                    column                 ? path
                    : kind == TENSOR_STATE ? "/state"
                                           : "/parameters",
                    H5P_DEFAULT);
}

static int make_groups(hid_t file, const struct ckpt_meta *meta, struct err *err)
{
    static const char *const names[] = {"/parameters", "/state", "/optimizer"};
    char path[64];
    for (unsigned i = 0; i < 3 + meta->slot_count; i++) {
        if (i >= 3)
            snprintf(path, sizeof path, "/optimizer/%s", meta->slot_name[i - 3]);
        hid_t g = make_group(file, i < 3 ? names[i] : path);
        if (g < 0)
            return fail(err, "make a group");
        H5Gclose(g);
    }
    return 0;
}

/* ---- parts ---- */
/* blocks data->block[from .. from + count) of one tensor, consecutive */
struct run {
    uint32_t tensor, from, count;
    uint64_t first, elems;
};

static bool next_run(const struct layout *l, const uint32_t *block, uint32_t block_count,
                     uint32_t from, struct run *out)
{
    if (from >= block_count)
        return false;
    const struct block_desc *b = &l->blocks[block[from]];
    *out = (struct run){b->tensor, from, 0, b->offset - l->tensors[b->tensor].offset, 0};
    for (uint32_t i = from; i < block_count && l->blocks[block[i]].tensor == b->tensor &&
                            block[i] == block[from] + (i - from);
         i++) {
        out->count++;
        out->elems += l->blocks[block[i]].elems;
    }
    return true;
}

/* where a dataset's floats lie in the file */
struct place {
    struct run run;
    uint32_t column;
    uint64_t at;
};

static int place_run(hid_t file, const struct ckpt_part_data *d, const struct ckpt_meta *meta,
                     struct place *p, struct err *err)
{
    char name[3 * TENSOR_NAME_MAX + 1];
    const struct tensor_desc *t = &d->layout->tensors[p->run.tensor];
    hsize_t n = p->run.elems;
    link_name(t->name, name);
    hid_t group = open_group(file, t->kind, p->column, meta), dcpl = H5Pcreate(H5P_DATASET_CREATE),
          space = H5Screate_simple(1, &n, NULL);
    H5Pset_obj_track_times(dcpl, false);
    H5Pset_alloc_time(dcpl, H5D_ALLOC_TIME_EARLY);
    H5Pset_fill_time(dcpl, H5D_FILL_TIME_NEVER);
    hid_t set = H5Dcreate2(group, name, H5T_IEEE_F32LE, space, H5P_DEFAULT, dcpl, H5P_DEFAULT);
    int rc = set < 0 ? -1 : put_number(set, "first", p->run.first);
    haddr_t at = rc < 0 ? HADDR_UNDEF : H5Dget_offset(set);
    p->at = at;
    H5Dclose(set);
    H5Sclose(space);
    H5Pclose(dcpl);
    H5Gclose(group);
    return at == HADDR_UNDEF ? err_set(err, ERR_FAILED, "HDF5 cannot place tensor %s", t->name) : 0;
}

static int by_place(const void *a, const void *b)
{
    const struct place *x = a, *y = b;
    return (x->at > y->at) - (x->at < y->at);
}

/* *place: malloc, in the order of the file. */
static int make_outline(const struct ckpt_part_data *d, const struct ckpt_meta *meta,
                        uint32_t index, struct outline *o, struct place **place, size_t *count,
                        struct err *err)
{
    hid_t driver = outline_driver(), fapl = access_list();
    if (driver < 0 || H5Pset_driver(fapl, driver, &o) < 0) {
        H5Pclose(fapl);
        return fail(err, "select a file driver");
    }
    hid_t file = new_file(fapl);
    if (file < 0)
        return fail(err, "make a file in memory");
    *place = calloc((size_t)d->block_count * (1 + d->slot_count) + 1, sizeof **place);
    CHECK(*place != NULL);
    int rc = make_groups(file, meta, err);
    if (rc == 0 && (put_number(file, "step", meta->step) < 0 ||
                    put_number(file, "generation", meta->generation) < 0 ||
                    put_number(file, "part", index) < 0))
        rc = fail(err, "write an attribute");
    struct run r;
    for (uint32_t from = 0; rc == 0 && next_run(d->layout, d->block, d->block_count, from, &r);
         from += r.count) {
        bool state = d->layout->tensors[r.tensor].kind == TENSOR_STATE;
        for (uint32_t column = 0; rc == 0 && column <= (state ? 0 : d->slot_count); column++) {
            (*place)[*count] = (struct place){r, column, 0};
            rc = place_run(file, d, meta, &(*place)[(*count)++], err);
        }
    }
    if (rc == 0 && H5Fflush(file, H5F_SCOPE_GLOBAL) < 0)
        rc = fail(err, "finish a file in memory");
    hsize_t size = 0;
    if (rc == 0 && H5Fget_filesize(file, &size) < 0)
        rc = fail(err, "get the size of a file");
    o->size = size;
    o->finished = true;
    H5Fclose(file);
    qsort(*place, *count, sizeof **place, by_place);
    return rc;
}

static int put_outline(const struct outline *o, uint64_t from, uint64_t to, h5_put *put, void *arg,
                       struct err *err)
{
    static const uint8_t zeros[OUTLINE_PAGE];
    while (from < to) {
        size_t i = from / OUTLINE_PAGE, in = from % OUTLINE_PAGE,
               n = MIN(to - from, OUTLINE_PAGE - in);
        const uint8_t *page = i < o->page_count && o->page[i] ? o->page[i] : zeros;
        TRY(put(arg, page + in, n, err));
        from += n;
    }
    return 0;
}

static int put_all(const struct ckpt_part_data *d, const struct outline *o,
                   const struct place *place, size_t count, h5_put *put, void *arg, struct err *err)
{
    uint64_t at = 0;
    for (size_t k = 0; k < count; k++) {
        const struct place *p = &place[k];
        TRY(put_outline(o, at, p->at, put, arg, err));
        for (uint32_t i = p->run.from; i < p->run.from + p->run.count; i++) {
            size_t bytes = d->layout->blocks[d->block[i]].elems * sizeof(float);
            const float *floats = d->floats(d->arg, i, p->column);
            TRY(floats ? put(arg, floats, bytes, err) : fail(err, "get the elements of a tensor"));
            if (d->progress)
                d->progress(d->arg, bytes);
        }
        at = p->at + p->run.elems * sizeof(float);
    }
    return put_outline(o, at, o->size, put, arg, err);
}

int h5_part_write(const struct ckpt_part_data *data, const struct ckpt_meta *meta, uint32_t index,
                  h5_put *put, void *arg, struct err *err)
{
    struct outline o = {0};
    struct place *place = NULL;
    size_t count = 0;
    int rc = make_outline(data, meta, index, &o, &place, &count, err);
    if (rc == 0)
        rc = put_all(data, &o, place, count, put, arg, err);
    free(place);
    outline_free(&o);
    return rc;
}

int h5_part_block(int64_t file, const struct layout *l, const struct ckpt_meta *meta,
                  uint32_t block, uint32_t column, float *out, struct err *err)
{
    char name[3 * TENSOR_NAME_MAX + 1];
    const struct block_desc *b = &l->blocks[block];
    const struct tensor_desc *t = &l->tensors[b->tensor];
    link_name(t->name, name);
    hid_t group = open_group(file, t->kind, column, meta), set = H5Dopen2(group, name, H5P_DEFAULT);
    int rc = -1;
    if (set >= 0) {
        uint64_t first = 0;
        hid_t a = H5Aopen(set, "first", H5P_DEFAULT), space = H5Dget_space(set);
        H5Aread(a, H5T_NATIVE_UINT64, &first);
        hsize_t at = b->offset - t->offset - first, elems = b->elems;
        hid_t memory = H5Screate_simple(1, &elems, NULL);
        if (H5Sselect_hyperslab(space, H5S_SELECT_SET, &at, NULL, &elems, NULL) >= 0 &&
            H5Sselect_valid(space) > 0)
            rc = H5Dread(set, H5T_NATIVE_FLOAT, memory, space, H5P_DEFAULT, out);
        H5Sclose(memory);
        H5Sclose(space);
        H5Aclose(a);
        H5Dclose(set);
    }
    H5Gclose(group);
    return rc < 0
               ? err_set(err, ERR_CORRUPT, "block %u of tensor %s is not where the manifest says",
                         b->index, t->name)
               : 0;
}

/* A part may come from another site. Links and storage outside of it would read files here. */
static herr_t stays_inside(hid_t file, const char *name, const H5L_info_t *link, void *arg)
{
    (void)arg;
    hid_t object = link->type == H5L_TYPE_HARD ? H5Oopen(file, name, H5P_DEFAULT) : -1;
    bool inside = object >= 0;
    if (inside && H5Iget_type(object) == H5I_DATASET) {
        hid_t made = H5Dget_create_plist(object);
        inside = H5Pget_layout(made) == H5D_CONTIGUOUS && H5Pget_external_count(made) == 0;
        H5Pclose(made);
    }
    H5Oclose(object);
    return inside ? 0 : -1;
}

int h5_part_open(const char *path, int64_t *file, struct err *err)
{
    hid_t fapl = H5Pcreate(H5P_FILE_ACCESS);
#if H5_VERSION_GE(1, 10, 7)
    /* nobody changes a part, and some file systems have no locks */
    H5Pset_file_locking(fapl, false, true);
#endif
    H5Eset_auto2(H5E_DEFAULT, NULL, NULL);
    hid_t opened = H5Fopen(path, H5F_ACC_RDONLY, fapl);
    H5Pclose(fapl);
    if (opened < 0)
        return err_set(err, ERR_FAILED, "HDF5 cannot open %s", path);
    if (H5Lvisit(opened, H5_INDEX_NAME, H5_ITER_NATIVE, stays_inside, NULL) < 0)
        return H5Fclose(opened), err_set(err, ERR_CORRUPT, "%s refers to data outside of it", path);
    *file = opened;
    return 0;
}

void h5_part_close(int64_t file)
{
    H5Fclose(file);
}

/* ---- whole tensors ---- */
/* A flat range of a row-major tensor as boxes: rows of the first dimension that are whole go into
 * one box, cut ones into their own sub-ranges. */
static int map_boxes(hid_t dcpl, hid_t whole, const struct tensor_desc *t, uint32_t dim,
                     hsize_t *start, hsize_t *count, uint64_t from, uint64_t to, const char *file,
                     const char *set, uint64_t run_first, uint64_t run_elems)
{
    if (from >= to)
        return 0;
    uint64_t row = 1; /* elements below one index of `dim` */
    for (uint32_t d = dim + 1; d < t->dim_count; d++)
        row *= t->dims[d];
    uint64_t base = 0, below = 1; /* flat position of start[0 .. dim) */
    for (uint32_t d = t->dim_count; d-- > 0;) {
        if (d < dim)
            base += start[d] * below;
        below *= t->dims[d];
    }
    uint64_t lo = (from - base) / row, hi = (to - base) / row;
    if ((from - base) % row != 0 || lo == hi) { /* begins inside a row: that row first */
        uint64_t end = base + (lo + 1) * row < to ? base + (lo + 1) * row : to;
        start[dim] = lo;
        count[dim] = 1;
        if (map_boxes(dcpl, whole, t, dim + 1, start, count, from, end, file, set, run_first,
                      run_elems) < 0)
            return -1;
        return map_boxes(dcpl, whole, t, dim, start, count, end, to, file, set, run_first,
                         run_elems);
    }
    start[dim] = lo;
    count[dim] = hi - lo;
    for (uint32_t d = dim + 1; d < t->dim_count; d++) {
        start[d] = 0;
        count[d] = t->dims[d];
    }
    hsize_t source_size = run_elems, source_at = from - run_first, n = (hi - lo) * row;
    hid_t source = H5Screate_simple(1, &source_size, NULL);
    H5Sselect_hyperslab(source, H5S_SELECT_SET, &source_at, NULL, &n, NULL);
    H5Sselect_hyperslab(whole, H5S_SELECT_SET, start, NULL, count, NULL);
    int rc = H5Pset_virtual(dcpl, whole, file, set, source);
    H5Sclose(source);
    return rc < 0 ? -1
                  : map_boxes(dcpl, whole, t, dim, start, count, base + hi * row, to, file, set,
                              run_first, run_elems);
}

static int virtual_tensor(hid_t file, const struct ckpt_manifest *m, const bool *plain,
                          uint32_t tensor, uint32_t column, struct err *err)
{
    const struct layout *l = &m->layout;
    struct tensor_desc shaped = l->tensors[tensor];
    if (shaped.dim_count == 0) /* a scalar is shown as one element */
        shaped.dims[shaped.dim_count++] = 1;
    const struct tensor_desc *t = &shaped;
    char name[3 * TENSOR_NAME_MAX + 1], part[PART_NAME_BYTES], set[3 * TENSOR_NAME_MAX + 80];
    hsize_t dims[TENSOR_DIMS_MAX], start[TENSOR_DIMS_MAX] = {0}, count[TENSOR_DIMS_MAX] = {0};
    float nan = NAN;
    link_name(t->name, name);
    if (column)
        snprintf(set, sizeof set, "/optimizer/%s/%s", m->meta.slot_name[column - 1], name);
    else
        snprintf(set, sizeof set, "/%s/%s", t->kind == TENSOR_STATE ? "state" : "parameters", name);
    for (uint32_t d = 0; d < t->dim_count; d++)
        dims[d] = t->dims[d];
    hid_t whole = H5Screate_simple((int)t->dim_count, dims, NULL),
          dcpl = H5Pcreate(H5P_DATASET_CREATE);
    H5Pset_obj_track_times(dcpl, false);
    H5Pset_fill_value(dcpl, H5T_NATIVE_FLOAT, &nan); /* a missing part never passes for zeros */
    int rc = 0;
    for (uint32_t b = t->first_block; b < t->first_block + t->block_count && rc >= 0;) {
        uint32_t end = b;
        uint64_t elems = 0, first = l->blocks[b].offset - t->offset;
        while (end < t->first_block + t->block_count &&
               m->part_of_block[end] == m->part_of_block[b])
            elems += l->blocks[end++].elems;
        const struct ckpt_part *source = &m->part[m->part_of_block[b]];
        part_name(m->meta.generation, m->meta.step, source->index,
                  plain[m->part_of_block[b]] ? NULL : source->sha256, part);
        rc = map_boxes(dcpl, whole, t, 0, start, count, first, first + elems, part, set, first,
                       elems);
        b = end;
    }
    H5Sselect_all(whole);
    hid_t made =
        rc < 0 ? -1 : H5Dcreate2(file, set, H5T_IEEE_F32LE, whole, H5P_DEFAULT, dcpl, H5P_DEFAULT);
    if (made >= 0)
        H5Dclose(made);
    H5Pclose(dcpl);
    H5Sclose(whole);
    return made < 0 ? err_set(err, ERR_FAILED, "HDF5 cannot describe tensor %s", t->name) : 0;
}

/* Tied weights: the second name is a hard link to the first one's dataset. */
static int link_alias(hid_t file, const struct ckpt_manifest *m, uint32_t tensor, uint32_t column,
                      struct err *err)
{
    const struct tensor_desc *t = &m->layout.tensors[tensor],
                             *of = &m->layout.tensors[t->alias - 1];
    char name[3 * TENSOR_NAME_MAX + 1], of_name[3 * TENSOR_NAME_MAX + 1];
    link_name(t->name, name);
    link_name(of->name, of_name);
    hid_t group = open_group(file, t->kind, column, &m->meta);
    int rc = H5Lcreate_hard(group, of_name, group, name, H5P_DEFAULT, H5P_DEFAULT);
    H5Gclose(group);
    return rc < 0 ? err_set(err, ERR_FAILED, "HDF5 cannot link tensor %s to its second name, %s",
                            of->name, t->name)
                  : 0;
}

int h5_model_image(const struct ckpt_manifest *m, const bool *plain, void **image, size_t *size,
                   struct err *err)
{
    hid_t file = new_file(access_list());
    if (file < 0)
        return fail(err, "make a file in memory");
    int rc = make_groups(file, &m->meta, err);
    if (rc == 0 && (put_number(file, "step", m->meta.step) < 0 ||
                    put_number(file, "generation", m->meta.generation) < 0))
        rc = fail(err, "write an attribute");
    for (uint32_t t = 0; t < m->layout.tensor_count && rc == 0; t++)
        for (uint32_t column = 0;
             rc == 0 &&
             column <= (m->layout.tensors[t].kind == TENSOR_STATE ? 0 : m->meta.slot_count);
             column++)
            rc = m->layout.tensors[t].alias ? link_alias(file, m, t, column, err)
                                            : virtual_tensor(file, m, plain, t, column, err);
    if (rc == 0)
        rc = image_of(file, image, size, err);
    H5Fclose(file);
    return rc;
}
