// Stores each message of a stream exactly once, as a member of the group "sink". Several can share a directory on Unix.
//
// Each partition has a file of lines, and a position with the next offset and the valid size of that file. Replacing
// the position commits both at once, as a transaction would in a database.
//
//	go run ./sink ADDRESS STREAM DIRECTORY
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	liftbridge "liftbridge.invalid/sdk"
)

func readPosition(partition int32) (next, size int64, err error) {
	text, err := os.ReadFile(fmt.Sprint(partition, ".position"))
	if errors.Is(err, os.ErrNotExist) {
		return 0, 0, nil
	} else if err == nil {
		_, err = fmt.Sscan(string(text), &next, &size)
	}
	return next, size, err
}

func writePosition(partition int32, next, size int64) error {
	file, err := os.Create(fmt.Sprint(partition, ".new"))
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(file, next, size)
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), fmt.Sprint(partition, ".position"))
}

func start(_ string, partition int32) (int64, error) {
	next, _, err := readPosition(partition)
	return next, err
}

func store(batch liftbridge.Batch) error {
	file, err := os.OpenFile(fmt.Sprint(batch.Partition, ".lines"), os.O_WRONLY|os.O_CREATE, 0o666)
	if err != nil {
		return err
	}
	defer file.Close()
	// A member that stalls can lose its partition while it holds a batch, so check the position under a lock.
	if err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}
	next, size, err := readPosition(batch.Partition)
	if err != nil {
		return err
	}
	records := slices.DeleteFunc(batch.Records, func(record liftbridge.Record) bool { return record.Offset < next })
	if skipped := len(batch.Records) - len(records); skipped > 0 {
		log.Printf("skipped %d messages that another member has stored", skipped)
	}
	var lines []byte
	for _, record := range records {
		lines = fmt.Appendf(lines, "%q %q\n", record.Key, record.Value)
		next = record.Offset + 1
	}
	_, err = file.WriteAt(lines, size) // overwrites what a failed attempt has left
	size += int64(len(lines))
	if err = errors.Join(err, file.Truncate(size), file.Sync()); err != nil {
		return err
	}
	return writePosition(batch.Partition, next, size)
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: sink ADDRESS STREAM DIRECTORY")
	}
	client, err := liftbridge.NewClient(liftbridge.Config{Addresses: []string{os.Args[1]}})
	if err = errors.Join(err, os.Chdir(os.Args[3])); err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	member := liftbridge.Member{Group: "sink", Streams: []string{os.Args[2]}, Timeout: 10 * time.Second, StartAt: start}
	if err = client.Consume(ctx, member, store); err != nil {
		log.Fatal(err)
	}
}
