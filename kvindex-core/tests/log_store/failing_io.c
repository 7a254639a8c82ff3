// LD_PRELOAD shim that makes one file operation fail with EIO.
//
// It counts the operations on paths under $FAIL_DIR from 1, and fails number $FAIL_AT. Each is
// printed to stdout as "io OPERATION PATH", or as "fault OPERATION PATH" if it fails.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int path_fails(const char *operation, const char *path) {
  static _Atomic int count;
  const char *folder = getenv("FAIL_DIR");
  if (strncmp(path, folder, strlen(folder))) return 0;
  int fails = ++count == atoi(getenv("FAIL_AT"));
  dprintf(STDOUT_FILENO, "%s %s %s\n", fails ? "fault" : "io", operation, path);
  if (fails) errno = EIO;
  return fails;
}

static int file_fails(const char *operation, int fd) {
  char link[64], path[PATH_MAX] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  return readlink(link, path, sizeof path - 1) > 0 && path_fails(operation, path);
}

static int exists(const char *path) { return access(path, F_OK) == 0; }

int open64(const char *path, int flags, ...) {
  va_list rest;
  va_start(rest, flags);
  mode_t mode = flags & O_CREAT ? va_arg(rest, mode_t) : 0;
  va_end(rest);
  const char *operation = flags & O_CREAT && !exists(path) ? "create" : "open";
  return path_fails(operation, path) ? -1 : REAL(open64)(path, flags, mode);
}

int mkdir(const char *path, mode_t mode) {
  return !exists(path) && path_fails("mkdir", path) ? -1 : REAL(mkdir)(path, mode);
}

int rename(const char *from, const char *to) {
  return path_fails("rename", to) ? -1 : REAL(rename)(from, to);
}

int unlink(const char *path) {
  return exists(path) && path_fails("unlink", path) ? -1 : REAL(unlink)(path);
}

ssize_t read(int fd, void *bytes, size_t size) {
  return file_fails("read", fd) ? -1 : REAL(read)(fd, bytes, size);
}

ssize_t pread64(int fd, void *bytes, size_t size, off64_t offset) {
  return file_fails("read", fd) ? -1 : REAL(pread64)(fd, bytes, size, offset);
}

ssize_t write(int fd, const void *bytes, size_t size) {
  return file_fails("write", fd) ? -1 : REAL(write)(fd, bytes, size);
}

ssize_t pwrite64(int fd, const void *bytes, size_t size, off64_t offset) {
  return file_fails("write", fd) ? -1 : REAL(pwrite64)(fd, bytes, size, offset);
}

int ftruncate64(int fd, off64_t size) {
  return file_fails("truncate", fd) ? -1 : REAL(ftruncate64)(fd, size);
}

int fsync(int fd) { return file_fails("sync", fd) ? -1 : REAL(fsync)(fd); }

int fdatasync(int fd) { return file_fails("sync", fd) ? -1 : REAL(fdatasync)(fd); }
