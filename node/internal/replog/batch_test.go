package replog

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// slowFuture is answered when its channel is closed.
type slowFuture struct{ answered chan struct{} }

func (f slowFuture) Error() error {
	<-f.answered
	return nil
}

func TestCommandsShareABatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var given []string
		futures := map[string]slowFuture{}
		b := &commandBatcher[slowFuture]{}
		b.apply = func(command []byte) slowFuture {
			mu.Lock()
			defer mu.Unlock()
			given = append(given, string(command))
			futures[string(command)] = slowFuture{make(chan struct{})}
			return futures[string(command)]
		}
		var all sync.WaitGroup
		propose := func(command string) {
			all.Go(func() { b.submitAndWait([]byte(command)) })
			synctest.Wait()
		}
		answer := func(command string) {
			mu.Lock()
			defer mu.Unlock()
			close(futures[command].answered)
		}
		want := func(when string, commands ...string) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(given, commands) {
				t.Errorf("%s: Raft has %v, want %v", when, given, commands)
			}
		}
		propose("a")
		want("nothing is under way", "a")
		propose("b")
		propose("c")
		want("a is under way", "a")
		answer("a")
		want("a is committed", "a", "b", "c")
		propose("d")
		answer("b")
		want("c is under way", "a", "b", "c")
		virtualtime.Sleep(maxBatchDelay)
		want("d has waited", "a", "b", "c", "d")
		answer("c")
		answer("d")
		all.Wait()
		propose("e")
		want("all are committed", "a", "b", "c", "d", "e")
		answer("e")
		all.Wait()
	})
}
