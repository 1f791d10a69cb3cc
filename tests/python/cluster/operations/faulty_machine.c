/* Makes the disk of a process slow and its clock wrong, under LD_PRELOAD. The files `sync` and `clock` in the folder
 * FAULTY_MACHINE have the seconds that each sync takes longer, and those by which the time of day is ahead. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static double seconds(const char *fault) {
    char path[4096];
    double found = 0;
    snprintf(path, sizeof path, "%s/%s", getenv("FAULTY_MACHINE"), fault);
    FILE *file = fopen(path, "r");
    if (file == NULL) return 0;
    if (fscanf(file, "%lf", &found) != 1) found = 0;
    fclose(file);
    return found;
}

int fdatasync(int descriptor) {
    /* In steps, so that a hanging disk can be mended. */
    for (double waited = 0; waited < seconds("sync"); waited += 0.05) usleep(50000);
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(descriptor);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (real == NULL) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += (time_t)seconds("clock");
    return result;
}
