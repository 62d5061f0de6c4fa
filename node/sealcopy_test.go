package node_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Every member warns until somebody has shown a node a copy of its seal secret, and again
// after that secret was changed.
func TestAMissingCopyOfTheSealSecretIsWarnedOf(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m, other := c.Members[1], c.Members[2]
		about := func() []string {
			time.Sleep(2 * time.Minute) // on the virtual clock: time for a check of the device and its report
			status := clustertest.Decode[api.Status](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(other, "/v1/status"))
			return slices.DeleteFunc(status.Warnings, func(w string) bool { return !strings.Contains(w, "the seal secret") })
		}
		want := func(when string, want ...string) {
			t.Helper()
			got := about()
			if !slices.EqualFunc(got, want, strings.Contains) {
				t.Errorf("%s: %q", when, got)
			}
		}
		want("where no copy is wanted")

		restart := func() {
			m.Close()
			m.Start()
		}
		m.Config.SealCopyWanted, m.Config.SealWeakness = true, "it lies on a desk"
		restart()
		want("never checked", m.Name+": the seal secret: no copy of it was ever checked", m.Name+": the seal secret: it lies on a desk")
		var said *api.Error
		if err := m.CheckSeal(secret.Random(secret.KeySize)); !errors.As(err, &said) || said.Code != api.CodeWrongState {
			t.Errorf("another secret: %v", err)
		}
		m.Config.SealWeakness = strings.Repeat("ä", 200) // longer than a report may be
		restart()
		want("after a wrong copy", "no copy of it was ever checked", "äää")

		if err := m.CheckSeal(m.Seal); err != nil {
			t.Fatal(err)
		}
		m.Config.SealWeakness = ""
		want("checked, and the weakness stays until a start", "äää")
		restart()
		want("checked")

		next := secret.Random(secret.KeySize)
		if err := m.Reseal(t.Context(), m.Seal, next); err != nil {
			t.Fatal(err)
		}
		m.Seal, m.Config.Seal = next, secret.StaticSource(next)
		want("under a new secret", "no copy of it was ever checked")
		if err := m.CheckSeal(next); err != nil {
			t.Fatal(err)
		}
		want("checked anew")
	})
}

// A sealed node does not compare secrets.
func TestASealedNodeChecksNoCopy(t *testing.T) {
	t.Parallel()
	l := newLate(t)
	if err := l.open(t).CheckSeal(l.seal); !errors.Is(err, node.ErrSealed) {
		t.Errorf("a sealed node: %v", err)
	}
}
