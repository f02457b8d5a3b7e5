// A producer with one rule: when the call ends, reconnect and resend what is unanswered, in order.
// Copy this file together with consumers.go, which has Retry.

package liftbridge

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
)

const maxUnanswered = 8             // batches
const maxSilence = 40 * time.Second // a server answers within 30 s, but a proxy hides one that hangs

type sentBatch struct {
	*PublishBatchRequest
	firstSent time.Time
}

// Produce publishes batches by key, until the channel is closed and handle has got the response to each.
// A message is stored once and in the order of its key, unless its response refuses it.
func Produce(ctx context.Context, client APIClient, stream string, batches <-chan []*BatchMessage,
	handle func([]*BatchMessage, *PublishBatchResponse)) error {
	producer := rand.Uint64() | 1 // never 0
	var number uint64
	var unanswered []sentBatch
	return Retry(ctx, func(ctx context.Context, trailer grpc.CallOption) error {
		ctx, cancel := context.WithCancel(ctx)
		watchdog := time.AfterFunc(maxSilence, cancel)
		defer watchdog.Stop()
		call, err := client.PublishBatches(ctx, trailer)
		if err != nil {
			return err
		}
		responses := make(chan *PublishBatchResponse, maxUnanswered) // so that Recv continues while Send blocks
		go func() {
			defer close(responses)
			var response *PublishBatchResponse
			for response, err = call.Recv(); err == nil; response, err = call.Recv() {
				responses <- response
			}
		}()
		for _, batch := range unanswered {
			batch.Age = uint32(time.Since(batch.firstSent).Milliseconds())
			call.Send(batch.PublishBatchRequest) // if it fails, Recv reports the cause
		}
		for batches != nil || len(unanswered) > 0 {
			input := batches
			if len(unanswered) == maxUnanswered {
				input = nil
			} else if len(unanswered) == 0 {
				watchdog.Stop()
			}
			select {
			case messages, open := <-input:
				if !open {
					batches = nil
				} else if len(messages) > 0 {
					request := &PublishBatchRequest{
						Stream: stream, Messages: messages, Partition: int32(PublishRequest_PARTITION_BY_KEY),
						AckPolicy: AckPolicy_ALL, Producer: producer, Number: number, CorrelationId: fmt.Sprint(number),
					}
					if unanswered = append(unanswered, sentBatch{request, time.Now()}); len(unanswered) == 1 {
						watchdog.Reset(maxSilence)
					}
					request.Unacked = uint32(number - unanswered[0].Number)
					number += uint64(len(messages))
					call.Send(request)
				}
			case response, open := <-responses:
				if !open {
					return err
				}
				watchdog.Reset(maxSilence)
				i := slices.IndexFunc(unanswered, func(b sentBatch) bool { return b.CorrelationId == response.CorrelationId })
				handle(unanswered[i].Messages, response)
				unanswered = slices.Delete(unanswered, i, i+1)
			}
		}
		watchdog.Reset(maxSilence)
		call.CloseSend() // servers and proxies limit how many calls a client may cancel
		<-responses      // closed when the server has ended the call
		return nil
	})
}
