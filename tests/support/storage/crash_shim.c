/* An LD_PRELOAD library that counts the durable calls (fsync, fdatasync, rename and unlink) below CRASH_ROOT. It kills
 * the process at call number CRASH_AT, before or after the call takes effect (CRASH_WHEN).
 *
 * It keeps a journal of the durable state in the file `events` of the directory CRASH_SHADOW:
 *
 *     S n inode path            a file was synced; n.img is a copy of its content
 *     D path|name:inode|...     a directory was synced with these entries; a subdirectory ends with a slash
 *     G inode                   the file lost its last name, so its inode number may be reused
 *
 * A rename or unlink becomes durable with the next fsync of its directory.
 *
 * Forked children share the counters with their parent. A crash kills the whole process group, so the workload must
 * run in a process group of its own. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static struct {
    pthread_mutex_t lock;
    long calls, images;
} *shared;

__attribute__((constructor)) static void init_shared_counters(void) {
    pthread_mutexattr_t attributes;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED) abort();
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&shared->lock, &attributes);
}

static int is_below_root(const char *path) {
    const char *root = getenv("CRASH_ROOT");
    return root && strncmp(path, root, strlen(root)) == 0;
}

static int find_path_below_root(int fd, char *path) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    if (length < 0) return 0;
    path[length] = 0;
    return is_below_root(path);
}

static void crash_if_selected(const char *when, long number) {
    const char *crash_call = getenv("CRASH_AT"), *crash_timing = getenv("CRASH_WHEN");
    if (crash_call && crash_timing && atol(crash_call) == number && strcmp(crash_timing, when) == 0) {
        kill(0, SIGKILL);
        for (;;) pause();
    }
}

static void copy_file(const char *from, long number) {
    char to[PATH_MAX], buffer[1 << 16];
    snprintf(to, sizeof to, "%s/%ld.img", getenv("CRASH_SHADOW"), number);
    int in = open(from, O_RDONLY), out = open(to, O_WRONLY | O_CREAT | O_TRUNC, 0644);
    ssize_t bytes_read;
    while ((bytes_read = read(in, buffer, sizeof buffer)) > 0)
        if (write(out, buffer, bytes_read) != bytes_read) abort();
    close(in);
    close(out);
}

static void record_sync(int fd, const char *path) {
    char name[PATH_MAX];
    struct stat status;
    snprintf(name, sizeof name, "%s/events", getenv("CRASH_SHADOW"));
    FILE *events = fopen(name, "a");
    if (!events || fstat(fd, &status)) abort();
    if (S_ISDIR(status.st_mode)) {
        fprintf(events, "D %s", path);
        DIR *directory = opendir(path);
        for (struct dirent *entry; (entry = readdir(directory));) {
            int is_subdirectory = entry->d_type == DT_DIR && strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..");
            if (is_subdirectory || entry->d_type == DT_REG)
                fprintf(events, "|%s%s:%lu", entry->d_name, is_subdirectory ? "/" : "", (unsigned long)entry->d_ino);
        }
        closedir(directory);
        fprintf(events, "\n");
    } else {
        copy_file(path, ++shared->images);
        fprintf(events, "S %ld %lu %s\n", shared->images, (unsigned long)status.st_ino, path);
    }
    fclose(events);
}

static int intercept_sync(int fd, const char *name) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    char path[PATH_MAX];
    if (!find_path_below_root(fd, path)) return real(fd);
    pthread_mutex_lock(&shared->lock);
    long number = ++shared->calls;
    crash_if_selected("before", number);
    int result = real(fd);
    if (result == 0) record_sync(fd, path);
    crash_if_selected("after", number);
    pthread_mutex_unlock(&shared->lock);
    return result;
}

int fsync(int fd) { return intercept_sync(fd, "fsync"); }
int fdatasync(int fd) { return intercept_sync(fd, "fdatasync"); }

static void record_unlink(const char *path) {
    char name[PATH_MAX];
    struct stat status;
    if (stat(path, &status) || status.st_nlink > 1) return;
    snprintf(name, sizeof name, "%s/events", getenv("CRASH_SHADOW"));
    FILE *events = fopen(name, "a");
    if (!events) abort();
    fprintf(events, "G %lu\n", (unsigned long)status.st_ino);
    fclose(events);
}

int rename(const char *from, const char *to) {
    int (*real)(const char *, const char *) = (int (*)(const char *, const char *))dlsym(RTLD_NEXT, "rename");
    if (!is_below_root(to)) return real(from, to);
    pthread_mutex_lock(&shared->lock);
    long number = ++shared->calls;
    crash_if_selected("before", number);
    record_unlink(to);
    int result = real(from, to);
    crash_if_selected("after", number);
    pthread_mutex_unlock(&shared->lock);
    return result;
}

int unlink(const char *path) {
    int (*real)(const char *) = (int (*)(const char *))dlsym(RTLD_NEXT, "unlink");
    if (!is_below_root(path)) return real(path);
    pthread_mutex_lock(&shared->lock);
    long number = ++shared->calls;
    crash_if_selected("before", number);
    record_unlink(path);
    int result = real(path);
    crash_if_selected("after", number);
    pthread_mutex_unlock(&shared->lock);
    return result;
}

/* After a run without a crash, the file `calls` has the number of durable calls. */
__attribute__((destructor)) static void write_call_count(void) {
    const char *shadow = getenv("CRASH_SHADOW");
    if (!shadow || !shared->calls) return;
    char name[PATH_MAX];
    snprintf(name, sizeof name, "%s/calls", shadow);
    FILE *file = fopen(name, "w");
    if (file) { fprintf(file, "%ld\n", shared->calls); fclose(file); }
}
