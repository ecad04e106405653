/* power.py preloads this library. Before each change to a database of the node, it appends undo information to
   FILE.unsynced. A sync discards that information. If FILE.faulty exists, a sync appends its outcome
   instead, and it fails as many times as that file has bytes. The undo information follows its file's name. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
enum { SYNC_PASSED = -1, SYNC_FAILED = -2 };
static pthread_mutex_t turn = PTHREAD_MUTEX_INITIALIZER;
static int operations_left;

void cut_before(int operation) { operations_left = operation; }

static void count_operation(void) {
    if (operations_left && !--operations_left) raise(SIGKILL);
}

static int begin(int file) {
    char link[64], path[4200] = {0};
    sprintf(link, "/proc/self/fd/%d", file);
    if (readlink(link, path, 4096) < 0 || !(strstr(path, "/store.db") || strstr(path, "/group.db")) || strstr(path, "-shm")) return -1;
    int notes = open(strcat(path, ".unsynced"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (notes >= 0) pthread_mutex_lock(&turn), count_operation();
    return notes;
}

static long end(int notes, long result) {
    if (notes >= 0) close(notes), pthread_mutex_unlock(&turn);
    return result;
}

static int noted(int file, int64_t at, int64_t count) {
    struct stat was;
    int notes = begin(file);
    if (notes < 0 || fstat(file, &was)) return notes;
    if (count < 0) count = was.st_size > at ? was.st_size - at : 0;
    int64_t *note = calloc(1, 24 + count);
    note[0] = was.st_size, note[1] = at, note[2] = count;
    if (pread(file, note + 3, count, at) < 0 || write(notes, note, 24 + count) < 0) perror("power.c");
    free(note);
    return notes;
}

static int synced(int file, int (*sync)(int)) {
    int notes = begin(file), result = sync(file);
    char link[64], path[4200] = {0};
    struct stat faulty;
    sprintf(link, "/proc/self/fd/%d", file);
    if (notes < 0 || result || readlink(link, path, 4096) < 0) return end(notes, result);
    if (stat(strcat(path, ".faulty"), &faulty)) return end(notes, REAL(ftruncate64)(notes, 0));
    int64_t outcome[3] = {faulty.st_size ? SYNC_FAILED : SYNC_PASSED};
    if (write(notes, outcome, sizeof outcome) < 0) perror("power.c");
    if (faulty.st_size && !truncate(path, faulty.st_size - 1)) errno = EIO, result = -1;
    return end(notes, result);
}

ssize_t pwrite64(int file, const void *data, size_t count, off64_t at) {
    int notes = noted(file, at, count);
    return end(notes, REAL(pwrite64)(file, data, count, at));
}

int ftruncate64(int file, off64_t size) {
    int notes = noted(file, size, -1);
    return end(notes, REAL(ftruncate64)(file, size));
}

int fsync(int file) { return synced(file, REAL(fsync)); }
int fdatasync(int file) { return synced(file, REAL(fdatasync)); }

static void move_notes(const char *from, const char *to) {
    char old[4200], new[4200];
    struct stat notes;
    if (!strstr(from, "/store.db")) return;
    count_operation();
    snprintf(old, sizeof old, "%s.unsynced", from);
    snprintf(new, sizeof new, "%s.unsynced", to ? to : from);
    REAL(unlink)(new);
    if (!stat(old, &notes) && notes.st_size) REAL(rename)(old, new);
    else REAL(unlink)(old);
}

int unlink(const char *path) { return move_notes(path, NULL), REAL(unlink)(path); }
int rename(const char *from, const char *to) { return move_notes(from, to), REAL(rename)(from, to); }
