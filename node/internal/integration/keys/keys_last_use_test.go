package keys_test

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func (f *keysFixture) lastUses(ref string) (uses api.LastUses) {
	f.t.Helper()
	clustertest.Call(f.Cluster, f.leader, api.KeyLastUses, api.KeyQuery{Key: ref}, &uses)
	return uses
}

func TestLastUseAtAnotherNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		began, name := f.lastUses("k").Since, f.follower.Config.Name
		answered := func() (uses api.LastUses) {
			f.Eventually("all members answer", func() bool { uses = f.lastUses("k"); return len(uses.Silent) == 0 })
			return uses
		}
		for _, stop := range []func(){f.follower.Close, func() { virtualtime.Sleep(11 * time.Second); f.follower.Crash() }} {
			clustertest.Must(t, sign(t.Context(), f.operator, "k", "earlier"))
			virtualtime.Sleep(5 * time.Second)
			clustertest.Must(t, sign(t.Context(), clustertest.Dial(f.Cluster, f.app, f.follower), "k", "later"))
			want := []api.LastUse{{Version: 1, At: time.Now().Truncate(time.Millisecond).UTC(), Caller: "app", Role: "client", Verb: api.VerbSign, Node: name}}
			if got := f.lastUses("k"); !slices.Equal(got.Used, want) {
				t.Errorf("got %+v, want %+v", got, want)
			}
			stop()
			if got := f.lastUses("k"); !slices.Equal(got.Silent, []string{name}) || got.Used[0].Role != "operator" {
				t.Errorf("while the node is down: %+v", got)
			}
			f.follower.Start()
			if got := answered(); !slices.Equal(got.Used, want) || !got.Since.Equal(began) {
				t.Errorf("after its restart: %+v, want %+v since %v", got, want, began)
			}
		}
		f.must(api.KeyRotate, api.KeyRequest{Key: "k"})
		if got := f.lastUses("k@2"); len(got.Used) > 0 {
			t.Errorf("a new version: %+v", got)
		}

		lost := f.lastUses("k").Used[0].At
		f.follower.Close()
		clustertest.WriteFile(f.follower.Config.Memory, "last-uses", []byte("damaged"))
		f.follower.Start()
		if got := answered(); !got.Since.After(lost) {
			t.Errorf("the use at %v is lost, but uses are said to be known since %v", lost, got.Since)
		}
	})
}

func TestAMemberThatIsKnownToBeDownHardlyDelaysLastUses(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		f.Network.Isolate(f.follower.Host)
		virtualtime.Sleep(2 * time.Minute)
		began := time.Now()
		if got := f.lastUses("k"); len(got.Silent) != 1 || time.Since(began) > 200*time.Millisecond {
			t.Errorf("after %v: %+v", time.Since(began), got)
		}
	})
}

func TestWhoSeesLastUses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		lister, auditor := nodetest.NewOperator("lister"), nodetest.NewOperator("auditor")
		f.must(api.ClientAdd, api.ClientAddRequest{Name: auditor.Name, Public: auditor.Public().Public, Role: api.Auditor})
		f.must(api.ClientAdd, api.ClientAddRequest{
			Name: lister.Name, Public: lister.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbList},
		})
		ask := func(who *nodetest.Operator) error {
			return do(t.Context(), clustertest.Dial(f.Cluster, who, f.leader), api.KeyLastUses, api.KeyQuery{Key: "k"})
		}
		clustertest.Must(t, errors.Join(ask(f.app), ask(auditor)))
		f.wantCode("without manage", ask(lister), api.CodeNotAllowed)

		f.wantCode("without the right", sign(t.Context(), clustertest.Dial(f.Cluster, lister, f.leader), "k", "x"), api.CodeNotAllowed)
		f.rule("k", 1)
		f.wantCode("without approvals", sign(t.Context(), f.operator, "k", "x"), api.CodeUnapproved)
		if got := f.lastUses("k"); len(got.Used)+len(got.Refused) > 0 {
			t.Errorf("nobody has used the key: %+v", got)
		}

		for _, m := range f.Members {
			if m != f.leader {
				m.Crash()
			}
		}
		virtualtime.Sleep(time.Minute)
		f.wantCode("without a majority", ask(lister), api.CodeNotAllowed)
	})
}

func TestDeletedKeyIsStillAskedFor(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		app := clustertest.Dial(f.Cluster, f.app, f.follower)
		warns := func(topic api.Topic, want string) {
			t.Helper()
			if _, got := clustertest.StatusOn(f.Cluster, f.leader, topic); !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("%s: %q, want %q", topic, got, want)
			}
		}
		signs := func() {
			said, _ := errors.AsType[*api.Error](sign(t.Context(), app, "k", "x"))
			if said == nil || said.Code != api.CodeWrongState || !strings.Contains(said.Hint, "nodectl key undelete k@1") {
				t.Errorf("the refusal: %#v", said)
			}
		}
		looksUp := func() { clustertest.Must(t, do(t.Context(), app, api.KeyShow, api.KeyQuery{Key: "k"})) }
		for _, ask := range []func(){signs, looksUp} {
			f.must(api.KeyDelete, api.KeyDeleteRequest{Key: "k"})
			f.settle()
			f.must(api.KeyShow, api.KeyQuery{Key: "k"})
			warns(api.TopicDeletedInUse, "")
			warns(api.TopicDeletedByClient, "")
			ask()
			warns(api.TopicDeletedInUse, "k@1 (by client app")
			f.must(api.KeyUndelete, api.KeyRequest{Key: "k"})
			warns(api.TopicDeletedInUse, "")
			clustertest.Must(t, sign(t.Context(), app, "k", "x"))
		}

		clustertest.Must(t, do(t.Context(), app, api.KeyDelete, api.KeyDeleteRequest{Key: "k"}))
		looksUp()
		warns(api.TopicDeletedInUse, "")
		warns(api.TopicDeletedByClient, "k@1 (deleted by app)")
		f.must(api.KeyUndelete, api.KeyRequest{Key: "k"})
		warns(api.TopicDeletedByClient, "")
	})
}

func TestADeletedNewestVersionPointsToTheOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		_, err := f.leader.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		f.must(api.KeyDelete, api.KeyDeleteRequest{Key: "k@2"})
		f.settle()
		for ref, want := range map[string]bool{"k": true, "k@2": false} {
			said, _ := errors.AsType[*api.Error](sign(t.Context(), f.operator, ref, "x"))
			if said == nil || strings.Contains(said.Hint, "k@VERSION, or create a new version with nodectl key rotate k") != want {
				t.Errorf("%s: %#v", ref, said)
			}
		}
	})
}

func TestSteadyUseIsSavedRarelyButANewUseSoon(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		app := clustertest.Dial(f.Cluster, f.app, f.follower)
		var saves atomic.Int64
		clustertest.OnChange(f.follower.Config.Memory, func(name string) error {
			if name == "last-uses" {
				saves.Add(1)
			}
			return nil
		})
		for range 11 * 12 {
			clustertest.Must(t, sign(t.Context(), app, "k", "steady"))
			virtualtime.Sleep(5 * time.Second)
		}
		if n := saves.Load(); n != 2 {
			t.Errorf("%d saves in 11 minutes, want one for the first use and one after 10 minutes", n)
		}

		f.must(api.KeyRotate, api.KeyRequest{Key: "k"})
		virtualtime.Sleep(time.Second)
		clustertest.Must(t, sign(t.Context(), app, "k@2", "first"))
		virtualtime.Sleep(11 * time.Second)
		f.follower.Crash()
		f.follower.Start()
		f.Eventually("the first use of a version survives a crash", func() bool { return len(f.lastUses("k@2").Used) == 1 })
	})
}
