package members_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A machine that died is replaced by a new one with the same name and address, as soon as
// the former member is removed. The new member can lead, also when all have restarted.
func TestANewMemberWithTheAddressOfARemovedOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		m := f.Leader()
		former := m.ID()
		m.Crash()
		clustertest.WipeMember(m)
		token := f.Token()
		m.Start()
		if err := m.Join(t.Context(), token); !errors.Is(err, fsm.Exists) ||
			!strings.Contains(clustertest.WithHint(err), "nodectl cluster remove "+former.String()) {
			t.Errorf("joined while the former member is there: %v", err)
		}
		m.Crash()
		if err := f.Leader().ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), &fsm.MemberRemove{Node: former}); err != nil {
			t.Fatal(err)
		}
		clustertest.JoinAgain(t, f.Cluster, m)
		f.CrashAll()
		for _, member := range f.Members {
			member.Start()
		}
		for f.Leader() != m {
			f.Leader().Restart()
		}
		f.Create(f.Follower(), "after", hsm.Ed25519)
		f.CheckSign(f.Follower(), "before")
	})
}
