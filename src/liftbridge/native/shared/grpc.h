/* The prefix of a gRPC message: a zero byte for no compression, and the length of the message, big-endian. */
#ifndef LIFTBRIDGE_GRPC_H
#define LIFTBRIDGE_GRPC_H

#include <stdint.h>

enum { GRPC_PREFIX = 5 };

/* Writes the prefix of a message with `length` bytes. Returns its end. */
static inline uint8_t *grpc_prefix_write(uint8_t *out, uint32_t length)
{
    out[0] = 0;
    out[1] = (uint8_t)(length >> 24);
    out[2] = (uint8_t)(length >> 16);
    out[3] = (uint8_t)(length >> 8);
    out[4] = (uint8_t)length;
    return out + GRPC_PREFIX;
}

#endif
