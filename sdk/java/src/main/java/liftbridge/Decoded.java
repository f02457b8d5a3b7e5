package liftbridge;

import com.google.protobuf.CodedInputStream;
import com.google.protobuf.WireFormat;
import io.grpc.KnownLength;
import io.grpc.MethodDescriptor;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.lang.ref.WeakReference;
import java.util.Arrays;
import java.util.List;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.ConsumeRequest;
import liftbridge.proto.ConsumeResponse;
import liftbridge.proto.Job;
import liftbridge.proto.QueueGrpc;
import liftbridge.proto.Record;
import liftbridge.proto.RecordBatch;
import liftbridge.proto.SubscribeRequest;
import liftbridge.proto.WorkRequest;
import liftbridge.proto.WorkResponse;

/**
 * A response whose records or jobs are decoded directly into messages.
 *
 * <p>Allocation is most of a reader's cost, and the generated classes need more than twice as much.
 * Each message gets arrays of its own, so a program that keeps one does not keep its response.
 *
 * @param header the response without its records
 */
record Decoded<H>(H header, List<StoredMessage> messages) {
  private static final int BYTES = WireFormat.WIRETYPE_LENGTH_DELIMITED;
  private static final int RECORD =
      RecordBatch.RECORDS_FIELD_NUMBER << 3 | BYTES; // also in Consume
  // A job has the fields of a record, and also its stream and partition.
  private static final int JOB = WorkResponse.JOBS_FIELD_NUMBER << 3 | BYTES;
  private static final int STREAM = Job.STREAM_FIELD_NUMBER << 3 | BYTES;
  private static final int PARTITION = Job.PARTITION_FIELD_NUMBER << 3;
  private static final int OFFSET = Record.OFFSET_FIELD_NUMBER << 3;
  private static final int TIMESTAMP = Record.TIMESTAMP_FIELD_NUMBER << 3;
  private static final int KEY = Record.KEY_FIELD_NUMBER << 3 | BYTES;
  private static final int VALUE = Record.VALUE_FIELD_NUMBER << 3 | BYTES;
  private static final ThreadLocal<WeakReference<byte[]>> BUFFER =
      ThreadLocal.withInitial(() -> new WeakReference<>(null));

  static final MethodDescriptor<ConsumeRequest, Decoded<ConsumeResponse>> CONSUME =
      decoding(
          APIGrpc.getConsumeMethod(),
          (data, size) -> {
            var header = ConsumeResponse.newBuilder();
            int count = readHeader(data, size, RECORD, header);
            return new Decoded<>(
                header.build(),
                readRecords(data, size, RECORD, count, header.getStream(), header.getPartition()));
          });

  static MethodDescriptor<SubscribeRequest, Decoded<RecordBatch>> subscribe(
      String stream, int partition) {
    return decoding(
        APIGrpc.getSubscribeBatchesMethod(),
        (data, size) -> {
          var header = RecordBatch.newBuilder();
          int count = readHeader(data, size, RECORD, header);
          return new Decoded<>(
              header.build(), readRecords(data, size, RECORD, count, stream, partition));
        });
  }

  static MethodDescriptor<WorkRequest, Decoded<WorkResponse>> work(String stream, int partition) {
    return decoding(
        QueueGrpc.getWorkMethod(),
        (data, size) -> {
          var header = WorkResponse.newBuilder();
          int count = readHeader(data, size, JOB, header);
          return new Decoded<>(
              header.build(), readRecords(data, size, JOB, count, stream, partition));
        });
  }

  StoredMessage last() {
    return messages.get(messages.size() - 1);
  }

  private interface Decoder<R> extends MethodDescriptor.Marshaller<R> {
    /** May overwrite the data, and must not keep it. */
    R decode(byte[] data, int size) throws IOException;

    @Override
    default R parse(InputStream input) {
      try {
        if (!(input instanceof KnownLength)) {
          byte[] data = input.readAllBytes();
          return decode(data, data.length);
        }
        int size = input.available();
        byte[] data = BUFFER.get().get();
        if (data == null || data.length < size) {
          data = new byte[size];
          BUFFER.set(new WeakReference<>(data));
        }
        return decode(data, input.readNBytes(data, 0, size));
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }

    @Override
    default InputStream stream(R response) {
      throw new UnsupportedOperationException("a client sends no responses");
    }
  }

  private static <Q, R> MethodDescriptor<Q, R> decoding(
      MethodDescriptor<Q, ?> method, Decoder<R> decoder) {
    return method.toBuilder(method.getRequestMarshaller(), decoder).build();
  }

  /** Merges all fields but the records into the header, and returns the number of records. */
  private static int readHeader(
      byte[] data, int size, int recordTag, com.google.protobuf.Message.Builder header)
      throws IOException {
    var input = CodedInputStream.newInstance(data, 0, size);
    int count = 0;
    for (int start = 0; start < size; start = input.getTotalBytesRead()) {
      int tag = input.readTag();
      input.skipField(tag);
      if (tag == recordTag) {
        count++;
      } else {
        header.mergeFrom(data, start, input.getTotalBytesRead() - start);
      }
    }
    return count;
  }

  private static List<StoredMessage> readRecords(
      byte[] data, int size, int recordTag, int count, String stream, int partition)
      throws IOException {
    var reader = new RecordReader(data, size);
    var messages = new StoredMessage[count];
    for (int index = 0; index < count; index++) {
      messages[index] = reader.next(recordTag, stream, partition);
    }
    return List.of(messages);
  }

  /** Lets consecutive records share their subject and headers if those are the same. */
  private static final class RecordReader {
    private final byte[] data;
    private final CodedInputStream input;
    private Record details = Record.getDefaultInstance();
    private int detailsStart;
    private int detailsEnd;

    RecordReader(byte[] data, int size) {
      this.data = data;
      input = CodedInputStream.newInstance(data, 0, size);
    }

    StoredMessage next(int recordTag, String stream, int partition) throws IOException {
      for (int tag; (tag = input.readTag()) != recordTag; ) {
        input.skipField(tag);
      }
      int outer = input.pushLimit(input.readRawVarint32());
      long offset = 0;
      long timestamp = 0;
      byte[] key = null;
      byte[] value = null;
      int start = input.getTotalBytesRead();
      int end = start; // the other fields are moved together, over bytes that have been read
      while (!input.isAtEnd()) {
        int field = input.getTotalBytesRead();
        int tag = input.readTag();
        switch (tag) {
          case OFFSET -> offset = input.readInt64();
          case TIMESTAMP -> timestamp = input.readInt64();
          case KEY -> key = input.readByteArray();
          case VALUE -> value = input.readByteArray();
          case STREAM, PARTITION -> input.skipField(tag);
          default -> {
            input.skipField(tag);
            int length = input.getTotalBytesRead() - field;
            System.arraycopy(data, field, data, end, length);
            end += length;
          }
        }
      }
      input.popLimit(outer);
      if (!Arrays.equals(data, start, end, data, detailsStart, detailsEnd)) {
        details = Record.parser().parseFrom(data, start, end - start);
        detailsStart = start;
        detailsEnd = end;
      }
      return new StoredMessage(stream, partition, offset, timestamp, key, value, details);
    }
  }
}
