package replog

import (
	"errors"
	"slices"
	"testing"
	"time"
)

// A follower can apply an entry before the leader does, and its caller can then send a command that needs that entry.
func TestALeaderDoesNotRefuseByAStateThatLacksCommittedEntries(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, _ := threeNodes(t, func(config *RaftConfig) {
			state := config.Machine.(*register)
			config.Stamp = func(command []byte, _ time.Time) ([]byte, error) {
				if string(command) == "second" && !slices.Contains(state.values(), "first") {
					return nil, errors.New("the first command is missing")
				}
				return command, nil
			}
		})
		hang := make(chan struct{})
		a.state.mu.Lock()
		a.state.hang = hang
		a.state.mu.Unlock()
		go a.propose("first")
		cluster.until(func() bool { return slices.Contains(b.state.values(), "first") })
		time.AfterFunc(time.Second, func() { close(hang) })
		_, err := b.propose("second")
		cluster.must(err)
	})
}

func TestARequestThatRacesWithCloseIsNotAppended(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		a := cluster.start("a")
		cluster.bootstrap(a)
		a.drainRequests() // as if Close had begun just after a request had checked that the log runs
		_, appendErr := a.AppendAsLeader(t.Context(), []byte("x"))
		addErr := a.AddMember(t.Context(), Peer{ID: "b", Addr: "addr-b"})
		for _, err := range []error{appendErr, addErr} {
			if !errors.Is(err, ErrNotAppended) || errors.Is(err, ErrOutcomeUnknown) {
				t.Errorf("got %v, want only ErrNotAppended", err)
			}
		}
	})
}
