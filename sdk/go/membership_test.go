package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"

	"liftbridge.invalid/sdk/pb"
)

// A transcript plays the server for a member, and collects its requests and what its program does.
type transcript struct {
	*testing.T
	toSend chan *pb.ConsumeResponse // nil breaks the call
	events chan string
	ended  chan error
}

func (x *transcript) serve(_ int32, call pb.API_ConsumeServer) error {
	closed := make(chan struct{})
	go func() {
		defer close(closed)
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			x.events <- describeRequest(request)
		}
	}()
	for {
		select {
		case <-closed:
			return nil
		case response := <-x.toSend:
			if response == nil {
				return refuse(call, codes.NotFound, ReasonStreamNotFound)
			}
			call.Send(response)
		}
	}
}

func describeRequest(request *pb.ConsumeRequest) string {
	var words []string
	if request.Open != nil {
		words = append(words, "open")
	}
	for _, position := range request.Positions {
		words = append(words, fmt.Sprintf("position %d:%d", position.Partition, position.Offset))
	}
	for _, id := range request.Notices {
		words = append(words, fmt.Sprint("notice ", id))
	}
	for _, start := range request.Starts {
		words = append(words, fmt.Sprintf("start %d:%d", start.Partition, start.Offset))
	}
	if request.Commit > 0 {
		words = append(words, fmt.Sprint("commit ", request.Commit))
	}
	for _, name := range request.Pause {
		words = append(words, fmt.Sprint("pause ", name.Partition))
	}
	for _, name := range request.Resume {
		words = append(words, fmt.Sprint("resume ", name.Partition))
	}
	if request.Confirm {
		words = append(words, "confirm")
	}
	return strings.Join(words, " ")
}

func (x *transcript) records(id uint64, partition int32, offset int64) {
	x.toSend <- &pb.ConsumeResponse{Id: id, Stream: "s", Partition: partition, Records: []*pb.Record{{Offset: offset}, {Offset: offset + 1}}}
	synctest.Wait()
}

func (x *transcript) notice(id uint64, kind pb.ConsumeResponse_Kind, partition int32, lost ...*pb.PartitionName) {
	x.toSend <- &pb.ConsumeResponse{Id: id, Kind: kind, Stream: "s", Partition: partition, Version: 1, Lost: lost}
	synctest.Wait()
}

// expect compares all that has happened since its last call.
func (x *transcript) expect(want string) {
	x.Helper()
	synctest.Wait()
	var got []string
	for len(x.events) > 0 {
		got = append(got, <-x.events)
	}
	equal(x.T, strings.Join(got, ", "), want)
}

func play(t *testing.T, m Member, handle func(*transcript, Batch) error, test func(*transcript)) {
	x := new(transcript)
	(&script{consume: x.serve}).run(t, func(t *testing.T, client *Client) {
		*x = transcript{t, make(chan *pb.ConsumeResponse), make(chan string, 100), make(chan error, 1)}
		m.Group, m.Streams = "g", []string{"s"}
		m.OnRevoked = func(_ string, partition int32) { x.events <- fmt.Sprint("revoked ", partition) }
		m.OnLost = func(_ string, partition int32) { x.events <- fmt.Sprint("lost ", partition) }
		go func() {
			defer func() {
				if cause := recover(); cause != nil {
					x.ended <- fmt.Errorf("panic: %v", cause)
				}
			}()
			x.ended <- client.Consume(context.Background(), m, func(batch Batch) error { return handle(x, batch) })
		}()
		test(x)
	})
}

func TestSlowPartitionDelaysOnlyItsOwnBatchesAndRevocation(t *testing.T) {
	var proceed chan struct{}
	startAt := func(string, int32) (int64, error) { return 9, nil }
	play(t, Member{Concurrency: 3, StartAt: startAt}, func(_ *transcript, batch Batch) error {
		if batch.Partition == 0 {
			<-proceed
		}
		return nil
	}, func(x *transcript) {
		proceed = make(chan struct{})
		x.records(1, 0, 0)
		x.records(2, 0, 2)
		x.records(3, 1, 10)
		x.notice(4, pb.ConsumeResponse_REVOKED, 0)
		x.notice(5, pb.ConsumeResponse_ASSIGNED, 2)
		x.expect("open, position 1:12, notice 5 start 2:9")
		proceed <- struct{}{}
		x.expect("commit 1")
		proceed <- struct{}{}
		synctest.Wait()
		got := []string{<-x.events, <-x.events, <-x.events}
		equal(t, got[2], "commit 5")
		slices.Sort(got) // the request and the callback travel separately
		equal(t, got, "[commit 3 commit 5 revoked 0]")
	})
}

func TestPauseFollowsTheRunningBatchAndNothingIsCommittedBeforeItsAnswer(t *testing.T) {
	var pauses Pauses
	var proceed chan struct{}
	must(0, pauses.Pause("s", 7))
	play(t, Member{Pauses: &pauses}, func(*transcript, Batch) error { <-proceed; return nil }, func(x *transcript) {
		proceed = make(chan struct{})
		x.records(1, 0, 0)
		x.records(2, 0, 2)
		must(0, pauses.Pause("s", 0))
		x.expect("open pause 7")
		proceed <- struct{}{}
		x.expect("commit 1 pause 0")
		pauses.Resume("s", 0)
		x.records(3, 0, 4)
		x.expect("resume 0")
		x.notice(0, pb.ConsumeResponse_PAUSED, 0)
		x.expect("commit 3")
		x.records(4, 0, 2)
		x.expect("")
		proceed <- struct{}{}
		x.expect("commit 4")
	})
}

func commitFirst(x *transcript, batch Batch) error {
	err := batch.Commit(batch.Records[0])
	x.events <- fmt.Sprint("stored ", err == nil, " gone ", err == ErrPartitionLost)
	<-batch.Context().Done()
	return err
}

func TestCommitWaitsForItsConfirmation(t *testing.T) {
	for want, answer := range map[string]func(*transcript){
		"stored true gone false": func(x *transcript) { x.notice(0, pb.ConsumeResponse_STORED, 0) },
		"stored false gone true": func(x *transcript) { x.notice(0, pb.ConsumeResponse_STORED, 0, &pb.PartitionName{Stream: "s"}) },
	} {
		play(t, Member{}, commitFirst, func(x *transcript) {
			x.notice(1, pb.ConsumeResponse_ASSIGNED, 0)
			x.records(2, 0, 5)
			x.expect("open, commit 1, position 0:6 confirm")
			answer(x)
			x.expect(want)
			x.toSend <- nil
			x.expect("lost 0")
		})
	}
}

func TestBrokenCallFailsACommit(t *testing.T) {
	play(t, Member{}, commitFirst, func(x *transcript) {
		x.records(1, 0, 5)
		x.toSend <- nil
		x.expect("open, position 0:6 confirm, stored false gone true")
		equal(t, errors.Is(<-x.ended, ReasonStreamNotFound), "true")
	})
}

func TestOldServerFailsPausesAndCommits(t *testing.T) {
	var pauses Pauses
	heartbeat := &pb.ConsumeResponse{Id: 1, Kind: pb.ConsumeResponse_HEARTBEAT}
	play(t, Member{Pauses: &pauses}, func(_ *transcript, b Batch) error { return b.Commit(b.Records[0]) }, func(x *transcript) {
		x.toSend <- heartbeat
		x.expect("open, commit 1")
		equal(t, errors.Is(pauses.Pause("s", 0), ReasonUnimplemented), "true")
		x.records(2, 0, 0)
		equal(t, errors.Is(<-x.ended, ReasonUnimplemented), "true")
	})
	must(0, pauses.Pause("s", 0))
	play(t, Member{Pauses: &pauses}, nil, func(x *transcript) {
		x.toSend <- heartbeat
		equal(t, errors.Is(<-x.ended, ReasonUnimplemented), "true")
	})
}

func TestPanicOfAConcurrentHandlerWaitsForTheOthersAndReachesTheCaller(t *testing.T) {
	var proceed chan struct{}
	play(t, Member{Concurrency: 8}, func(_ *transcript, batch Batch) error {
		if batch.Partition == 0 {
			panic("bug")
		}
		<-proceed
		return nil
	}, func(x *transcript) {
		proceed = make(chan struct{})
		x.records(1, 1, 0)
		x.records(2, 0, 0)
		equal(t, len(x.ended), "0")
		proceed <- struct{}{}
		x.expect("open, commit 1")
		equal(t, <-x.ended, "panic: bug")
	})
}
