/* Replaces a server's wall clock when loaded with LD_PRELOAD.
 *
 * The time is read from the file named by QUORLOCK_CLOCK, which holds microseconds since the Unix
 * epoch as a native-endian 64-bit integer. The clock only moves when that file is overwritten.
 * Other clocks are unaffected, so the server's timers keep running. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *time_us;

__attribute__((constructor)) static void open_clock(void) {
  const char *path = getenv("QUORLOCK_CLOCK");
  int file = path ? open(path, O_RDONLY) : -1;
  if (file < 0) _exit(97);
  time_us = mmap(NULL, sizeof *time_us, PROT_READ, MAP_SHARED, file, 0);
  if (time_us == MAP_FAILED) _exit(98);
  close(file);
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
  (void)zone;
  now->tv_sec = *time_us / 1000000;
  now->tv_usec = *time_us % 1000000;
  return 0;
}

time_t time(time_t *now) {
  time_t seconds = *time_us / 1000000;
  if (now) *now = seconds;
  return seconds;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  if (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE) return (int)syscall(SYS_clock_gettime, clock, now);
  now->tv_sec = *time_us / 1000000;
  now->tv_nsec = *time_us % 1000000 * 1000;
  return 0;
}
