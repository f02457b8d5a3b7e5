package liftbridge

import (
	"context"
	"errors"
	"testing"
)

func TestWrapCannotTurnAnUnhandledBatchIntoASuccess(t *testing.T) {
	type handler = func(context.Context) error
	failure := errors.New("bad record")
	result := func(wrap func(handler), handle func(Batch) error) error {
		hooks := Hooks{Wrap: func(_ context.Context, _ string, _ Headers, handle handler) error {
			defer func() { _ = recover() }()
			wrap(handle)
			return nil
		}}
		return hooks.handleBatch(Batch{Records: []Record{{}}}, handle)
	}
	call := func(handle handler) { _ = handle(t.Context()) }
	equal(t, result(call, func(Batch) error { return nil }), "<nil>")
	equal(t, result(call, func(Batch) error { return failure }), failure.Error())
	equal(t, result(call, func(Batch) error { panic("bug") }), errPanicked.Error())
	equal(t, result(func(handler) {}, nil), errNotCalled.Error())
}
