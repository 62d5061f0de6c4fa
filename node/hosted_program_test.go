package node_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A program whose state machine treats the custodians' entries wrongly learns that from Init, at
// once: it does the same to every repetition.
func TestInitNamesWhatTheProgramDoesWrong(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		append func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error)
		says   string
	}{
		"it drops the result": {func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			index, _, err := log.Append(ctx, entry)
			return index, nil, err
		}, "instead of the result of Replica.Apply"},
		"it leaves the tag on": {func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			return log.Append(ctx, nodetest.Tag(entry))
		}, "RaftOptions.Tag"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
				m := cluster.NewMember()
				m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return meddler{log, test.append} }
				m.Start()
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				_, err := m.Init(ctx, node.InitOptions{Operators: []node.Operator{cluster.Operators[0].Public()}})
				if err == nil || !strings.Contains(err.Error(), test.says) || time.Since(start) > 10*time.Second {
					t.Fatalf("after %v: %v", time.Since(start), err)
				}
				said := m.Explained(err)
				if advice := strings.ToLower(said.Message + said.Hint); !strings.Contains(advice, "fix the program") ||
					strings.Contains(said.Message, "repeat") {
					t.Errorf("%+v", said)
				}
			})
		})
	}
}

// A program that forgot Replica.Attach learns it within seconds, and is not told of missing nodes.
func TestAForgottenAttachIsNamedSoon(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
		m := cluster.NewMember()
		m.BeforeLog = func(n *node.Node) {
			start := time.Now()
			_, err := n.Init(t.Context(), node.InitOptions{Operators: []node.Operator{cluster.Operators[0].Public()}})
			if !errors.Is(err, node.ErrNoLeader) || time.Since(start) > 6*time.Second {
				t.Errorf("after %v: %v", time.Since(start), err)
			}
			if said := n.Explained(err); !strings.Contains(said.Hint, "Replica.Attach") || strings.Contains(said.Hint, "bring enough nodes") {
				t.Errorf("%+v", said)
			}
		}
		m.Start()
	})
}
