// A path with a rate and a delay between two network namespaces, for kernels without netem. Needs root.
//
//   long_path DEVICE NETNS UP_BITS_PER_SECOND DOWN_BITS_PER_SECOND ONE_WAY_MICROSECONDS LOSS_FRACTION
//
// Connects the tun device DEVICE in this namespace with "far" in NETNS, until standard input ends. Each direction
// queues 100 ms of traffic or 256 kB, whichever is more, but at most 1 s. It drops the rest, and random packets.
// "Up" is the direction from NETNS to this namespace.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define NUM_SLOTS 32768
#define MAX_PACKET_BYTES 9100
#define SECOND 1000000000ull
#define MAX_QUEUE_NS (SECOND / 10)
#define MIN_QUEUE_BYTES 256000

struct packet { uint64_t due; int size; char *data; };
struct direction { int source, sink; uint64_t bits_per_second; };
static uint64_t delay_ns;
static double loss_fraction;

static uint64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * SECOND + time.tv_nsec;
}

static void *forward(void *argument) {
  struct direction *direction = argument;
  struct pollfd readable = {direction->source, POLLIN, 0};
  struct packet *ring = calloc(NUM_SLOTS, sizeof(struct packet));
  char buffer[MAX_PACKET_BYTES];
  uint64_t head = 0, tail = 0, free_at = 0, bits_per_second = direction->bits_per_second;
  for (;;) {
    uint64_t time = now();
    for (; head != tail && ring[head % NUM_SLOTS].due <= time; head++) {
      struct packet *packet = &ring[head % NUM_SLOTS];
      if (write(direction->sink, packet->data, packet->size) < 0) { /* lost, as on any path */ }
      free(packet->data);
    }
    uint64_t wait_ns = head == tail ? SECOND : ring[head % NUM_SLOTS].due - time;
    struct timespec timeout = {wait_ns / SECOND, wait_ns % SECOND};
    if (ppoll(&readable, 1, &timeout, NULL) <= 0) continue;
    for (int count = 0; count < 64 && tail - head < NUM_SLOTS; count++) {
      struct packet *packet = &ring[tail % NUM_SLOTS];
      if ((packet->size = read(direction->source, buffer, MAX_PACKET_BYTES)) <= 0) break;
      if (random() < loss_fraction * RAND_MAX) continue;
      time = now();
      uint64_t queued_ns = free_at > time ? free_at - time : 0;
      if (queued_ns > SECOND) continue;
      if (queued_ns > MAX_QUEUE_NS && queued_ns * (bits_per_second / 8) / SECOND > MIN_QUEUE_BYTES) continue;
      free_at = time + queued_ns + packet->size * 8 * SECOND / bits_per_second;
      packet->due = free_at + delay_ns;
      packet->data = memcpy(malloc(packet->size), buffer, packet->size);
      tail++;
    }
  }
}

static int open_tun(const char *name) {
  struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
  strncpy(request.ifr_name, name, IFNAMSIZ - 1);
  int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  if (fd < 0 || ioctl(fd, TUNSETIFF, &request)) { perror(name); exit(1); }
  return fd;
}

int main(int argc, char **argv) {
  if (argc != 7) return 2;
  delay_ns = 1000 * strtoull(argv[5], NULL, 10);
  loss_fraction = strtod(argv[6], NULL);
  int near = open_tun(argv[1]);
  char path[200];
  snprintf(path, sizeof path, "/var/run/netns/%s", argv[2]);
  int namespace = open(path, O_RDONLY);
  if (namespace < 0 || setns(namespace, CLONE_NEWNET)) { perror(path); return 1; }
  int far = open_tun("far");
  struct direction directions[2] = {{far, near, strtoull(argv[3], NULL, 10)}, {near, far, strtoull(argv[4], NULL, 10)}};
  for (int index = 0; index < 2; index++) {
    pthread_t thread;
    pthread_create(&thread, NULL, forward, &directions[index]);
  }
  puts("ready");
  fflush(stdout);
  while (getchar() != EOF) {}
  return 0;
}
