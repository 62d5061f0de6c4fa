package ssh

import (
	"context"
	"io"
	"testing"
)

func TestOlderLoadDoesNotReplaceANewerList(t *testing.T) {
	for _, olderErr := range []error{nil, io.EOF} {
		var m Memory
		release := make(chan struct{})
		older, _ := m.startLoad(t.Context(), func(context.Context) ([]identity, error) {
			<-release
			return nil, olderErr
		})
		newer, _ := m.startLoad(t.Context(), func(context.Context) ([]identity, error) { return []identity{{ref: "k@1"}}, nil })
		<-newer.done
		close(release)
		<-older.done
		m.mu.Lock()
		if len(m.cached) != 1 || m.outageErr != nil {
			t.Errorf("older load returned %v: %d cached keys, outage %v; want 1 key and no outage", olderErr, len(m.cached), m.outageErr)
		}
		m.mu.Unlock()
	}
}
