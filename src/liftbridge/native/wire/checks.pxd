# These return a serialized PublishAsyncError, or None if nothing is wrong.

# Check what the messages of a batch have in common.
cdef bytes check_batch(const DecodedRequest* common, size_t count)
# Check whether a message may have a number per stream.
cdef bytes check_stream_number(const DecodedRequest* request, StreamRoute route)
# Check a message, and choose its partition if its key decides that.
cdef bytes check_request(DecodedRequest* request, bint is_append, StreamRoute route, RouteTable table)
cdef bytes invalid_request(bytes text)
