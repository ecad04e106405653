/* bad_sectors.py preloads this library, which fails the reads of ranges of files as Linux does. A read stops
   short before a bad range, and fails with EIO inside it. A write of only a part of it fails too, because the
   kernel must read the rest. Overwriting all of it, or giving up its space, heals it. Mapped pages never fail.
   All processes that load one build share its ranges, through the file RANGES_FILE. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ({ static __typeof__(&name) real; real ? real : (real = dlsym(RTLD_NEXT, #name)); })
enum { RANGES_MAX = 100, FOREVER = -1 };
struct range { uint64_t device, inode; int64_t first, end; _Atomic int failures; };
static struct table { _Atomic int count; struct range entries[RANGES_MAX]; } unshared, *table = &unshared;
#define ranges table->entries
#define range_count table->count

__attribute__((constructor)) static void share_ranges(void) {
    int file = open(RANGES_FILE, O_RDWR);
    if (file < 0) return; /* A sandbox hides the file. */
    table = mmap(NULL, sizeof *table, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
}

int add_bad_range(int file, int64_t first, int64_t end, int failures) {
    struct stat status;
    if (range_count == RANGES_MAX || fstat(file, &status)) return -1;
    ranges[range_count] = (struct range){status.st_dev, status.st_ino, first, end, failures};
    range_count++;
    return 0;
}

void clear_bad_ranges(void) { range_count = 0; }

/* Returns the bad range that `count` bytes at `*at` touch. A negative `*at` becomes the file's offset. */
static struct range *find(int file, int64_t *at, int64_t count, struct stat *status) {
    if (!range_count || fstat(file, status)) return NULL;
    for (struct range *bad = ranges; bad < ranges + range_count; bad++) {
        if (!bad->failures || bad->device != status->st_dev || bad->inode != status->st_ino) continue;
        if (*at < 0) *at = lseek(file, 0, SEEK_CUR);
        if (bad->first >= status->st_size) bad->failures = 0;
        else if (*at < bad->end && *at < status->st_size && count > bad->first - *at) return bad;
    }
    return NULL;
}

static int fail(struct range *bad) {
    if (bad->failures != FOREVER) bad->failures--;
    errno = EIO;
    return -1;
}

static ssize_t count_readable(int file, int64_t at, size_t count) {
    struct stat status;
    struct range *bad = find(file, &at, count, &status);
    if (!bad) return count;
    return at < bad->first ? bad->first - at : fail(bad);
}

static int begin_write(int file, int64_t at, int64_t count) {
    struct stat status;
    struct range *bad = find(file, &at, count, &status);
    if (!bad) return 0;
    if (at > bad->first || (count < bad->end - at && count < status.st_size - at)) return fail(bad);
    bad->failures = 0;
    return 0;
}

ssize_t read(int file, void *data, size_t count) {
    ssize_t readable = count_readable(file, -1, count);
    return readable < 0 ? -1 : REAL(read)(file, data, readable);
}

ssize_t pread64(int file, void *data, size_t count, off64_t at) {
    ssize_t readable = count_readable(file, at, count);
    return readable < 0 ? -1 : REAL(pread64)(file, data, readable, at);
}

ssize_t write(int file, const void *data, size_t count) {
    return begin_write(file, -1, count) ? -1 : REAL(write)(file, data, count);
}

ssize_t pwrite64(int file, const void *data, size_t count, off64_t at) {
    return begin_write(file, at, count) ? -1 : REAL(pwrite64)(file, data, count, at);
}

int ftruncate64(int file, off64_t size) {
    return begin_write(file, size, INT64_MAX) ? -1 : REAL(ftruncate64)(file, size);
}
