#include "lib/base/files/file_kind.h"

#include <ctype.h>
#include <string.h>
#include <strings.h>

#define SIGNATURE(bytes, kind) {bytes, sizeof bytes - 1, kind}
static const struct {
    const char *bytes;
    size_t size;
    const char *kind;
} signatures[] = {
    SIGNATURE("version https://git-lfs", "a Git LFS pointer: run `git lfs pull` in its repository"),
    SIGNATURE("\x1f\x8b", "compressed twice: decompress it once with gunzip"),
    SIGNATURE("\xfd"
              "7zXZ",
              "compressed with xz: decompress it with unxz"),
    SIGNATURE("BZh", "compressed with bzip2: decompress it with bunzip2"),
    SIGNATURE("\x28\xb5\x2f\xfd", "compressed with zstd: decompress it with unzstd"),
    SIGNATURE("PK\x03\x04",
              "a zip archive (perhaps an .npz file): extract it, and convert NumPy arrays to IDX"),
    SIGNATURE("\x93NUMPY", "a NumPy array: convert it to IDX"),
    SIGNATURE("\x89HDF", "an HDF5 file: convert it to IDX"),
    SIGNATURE("PAR1", "a Parquet file: convert it to IDX"),
    SIGNATURE("ARROW1", "an Arrow file: convert it to IDX"),
    SIGNATURE("\x89PNG", "a single image (PNG): convert the whole set of images to one IDX file"),
    SIGNATURE("\xff\xd8\xff",
              "a single image (JPEG): convert the whole set of images to one IDX file"),
    SIGNATURE("\x80\x02", "a Python pickle: convert it to IDX"),
    SIGNATURE("\x80\x04", "a Python pickle: convert it to IDX"),
    SIGNATURE("\x00\x00\x0c", "an IDX file of 32-bit numbers: store bytes (type 08)"),
    SIGNATURE("\x00\x00\x0d", "an IDX file of floating-point numbers: store bytes (type 08)"),
    SIGNATURE("\x00\x00\x0e", "an IDX file of floating-point numbers: store bytes (type 08)"),
};

static const char *text_kind(const char *text, size_t size)
{
    size_t printable = 0;
    while (size && isspace((unsigned char)*text))
        text++, size--;
    if (size >= 5 && (strncasecmp(text, "<!doc", 5) == 0 || strncasecmp(text, "<html", 5) == 0 ||
                      strncasecmp(text, "<?xml", 5) == 0))
        return "an HTML page, perhaps a login or error page: download the file again";
    while (printable < size &&
           (isprint((unsigned char)text[printable]) || isspace((unsigned char)text[printable])))
        printable++;
    return size >= 4 && printable == size ? "text, perhaps CSV: convert it to IDX" : NULL;
}

const char *file_kind(const void *head, size_t size)
{
    const unsigned char *p = head;
    for (size_t i = 0; i < sizeof signatures / sizeof signatures[0]; i++)
        if (size >= signatures[i].size &&
            memcmp(head, signatures[i].bytes, signatures[i].size) == 0)
            return signatures[i].kind;
    if (size >= 4 && p[0] >= 1 && p[0] <= 4 && p[1] == 8 && !p[2] && !p[3])
        return "an IDX file with a little-endian header: write the header big-endian";
    return text_kind(head, size);
}
