package keys_test

import (
	"crypto"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// grant is a change after which a request succeeds that was refused before.
type grant struct {
	name           string
	before, change func()
	ask            func() error // at the follower
}

func (l *fixture) grants() []grant {
	ctx := l.t.Context()
	app, operator := clustertest.Dial(l.Cluster, l.app, l.follower), clustertest.Dial(l.Cluster, l.Operators[0], l.follower)
	signs := func(key string) func() error { return func() error { return sign(ctx, app, key, "text") } }
	named := func(route, key string) func() { return func() { l.must(route, api.KeyRequest{Key: key}) } }
	makes := func(key string) func() { return func() { l.create(key, hsm.ECDSAP256) } }
	with := func(key string, then func()) func() { return func() { makes(key)(); then() } }
	late, wider, reader := nodetest.NewOperator("late"), nodetest.NewOperator("wider"), nodetest.NewOperator("reader")
	again := func(who *nodetest.Operator) func() {
		return func() { l.must(api.ClientRemove, api.ClientRemoveRequest{Client: who.Name}); l.add(who, "") }
	}
	second := nodetest.NewOperator("second")
	var opened *node.CeremonyInfo
	open := func() {
		var err error
		opened, err = l.leader.OpenKeyRule(ctx, fmt.Sprint("any", time.Now().UnixNano()), 1, nil, node.CeremonyOptions{})
		clustertest.Must(l.t, err)
	}
	some := func(n int, err error) error {
		if err == nil && n == 0 {
			return errors.New("the list is empty")
		}
		return err
	}
	return []grant{
		{"a client is added", nil, func() { l.add(late, "") }, func() error { return sign(ctx, clustertest.Dial(l.Cluster, late, l.follower), "k", "text") }},
		{"a client gets more keys", func() { l.add(wider, "other/") }, again(wider), func() error { return sign(ctx, clustertest.Dial(l.Cluster, wider, l.follower), "k", "text") }},
		{"an auditor becomes a user", func() {
			l.must(api.ClientAdd, api.ClientAddRequest{Name: reader.Name, Public: reader.Public().Public, Role: api.Auditor})
		}, again(reader), func() error { return sign(ctx, clustertest.Dial(l.Cluster, reader, l.follower), "k", "text") }},
		{"a key is made", nil, makes("made"), signs("made")},
		{"a key is made and shown", nil, makes("shown"), func() error { return do(ctx, app, api.KeyShow, api.KeyQuery{Key: "shown"}) }},
		{"a key is made and shown to the program", nil, makes("own"), func() error { _, err := l.follower.ShowKey(ctx, "own"); return err }},
		{"a key is made and listed", nil, makes("listed"), func() error {
			var page api.Keys
			_, err := app.Do(ctx, api.KeyList, api.KeyListQuery{Prefix: "listed"}, &page)
			return some(len(page.Keys), err)
		}},
		{"a key is made and listed for the program", nil, makes("paged"), func() error {
			page, err := l.follower.ListKeys(ctx, node.KeyFilter{Prefix: "paged"})
			return some(len(page.Keys), err)
		}},
		{"a key is rotated", makes("rotated"), named(api.KeyRotate, "rotated"), signs("rotated@2")},
		{"a key is enabled", with("off", named(api.KeyDisable, "off")), named(api.KeyEnable, "off"), signs("off")},
		{"a key is undeleted", with("gone", func() { clustertest.Must(l.t, l.leader.DeleteKey(ctx, "gone", 0)) }), named(api.KeyUndelete, "gone"), signs("gone")},
		{"a limit is lifted", with("rare", func() {
			l.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "rare", Count: 1, PerSeconds: 3600}})
			l.settle()
			clustertest.Must(l.t, sign(ctx, app, "rare", "the only one"))
		}), func() { l.must(api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "rare"}) }, signs("rare")},
		{"a rule is removed", with("freed", func() { l.rule("freed", 1) }), func() { l.rule("freed", 0) }, signs("freed")},
		{"a use is approved", with("ruled", func() {
			l.rule("ruled", 1)
			l.settle()
			l.wantCode("before the approval", signs("ruled")(), api.CodeUnapproved)
		}), l.approveUses, signs("ruled")},
		{"a ceremony is opened", nil, open, func() error { return do(ctx, operator, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID.String()}) }},
		{"a ceremony is opened and shown to the program", nil, open, func() error { _, err := l.follower.Ceremony(ctx, opened.ID); return err }},
		{"an operator is added", nil, func() {
			cluster, _ := l.leader.View().Cluster()
			proposal := fsm.Proposal{Approvals: 1, Policy: cluster.Policy, Operators: []fsm.Operator{l.Operators[0].Public(), second.Public()}}
			govern, err := l.leader.OpenGovern(ctx, proposal, node.CeremonyOptions{})
			clustertest.Must(l.t, err)
			l.Approve(govern.ID, 1)
			l.Done(govern.ID)
		}, func() error { return do(ctx, clustertest.Dial(l.Cluster, second, l.follower), api.MemberList, nil) }},
	}
}

func (l *fixture) prepare(grants []grant) {
	for _, g := range grants {
		if g.before != nil {
			g.before()
		}
	}
	l.settle()
}

func TestAFollowerThatLagsRefusesNothingThatWasGranted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		grants := l.grants()
		l.prepare(grants)
		l.Network.Delay(l.leader.Host, l.follower.Host, 80*time.Millisecond)
		for _, g := range grants {
			g.change()
			if err := g.ask(); err != nil {
				t.Errorf("%s: %v", g.name, err)
			}
			l.settle()
		}
	})
}

func TestAFollowerThatLagsFindsTheVersionOfASignatureOrCiphertext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, ctx := start(t, nodetest.Options{}), t.Context()
		l.create("aes", hsm.AES256)
		l.settle()
		l.Network.Delay(l.leader.Host, l.follower.Host, 80*time.Millisecond)
		app := clustertest.Dial(l.Cluster, l.app, l.follower)
		key, err := l.leader.RotateKey(ctx, "k", node.RequestID{})
		clustertest.Must(l.t, err)
		signature, err := key.Sign(nil, digest("text"), crypto.SHA256)
		clustertest.Must(l.t, err)
		var verified api.VerifyResponse
		if _, err = app.Do(ctx, api.KeyVerify, api.VerifyRequest{Key: "k", Hash: "sha256", Input: digest("text"), Signature: signature}, &verified); err != nil || !verified.Valid {
			t.Errorf("verify: %+v, %v", verified, err)
		}
		l.must(api.KeyRotate, api.KeyRequest{Key: "aes"})
		sealed, err := l.operator.Encrypt(ctx, "aes", []byte("text"), nil)
		clustertest.Must(l.t, err)
		_, err = app.Decrypt(ctx, "aes", sealed.Ciphertext, nil)
		clustertest.Must(l.t, err)
	})
}

func TestAFollowerThatIsCutOffSaysToTryAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		grants := l.grants()
		l.prepare(grants)
		l.cutOff(l.follower)
		for _, g := range grants {
			g.change()
			l.wantCode(g.name, g.ask(), api.CodeNoQuorum)
		}
		if err := sign(t.Context(), clustertest.Dial(l.Cluster, l.app, l.follower), "k", "text"); err != nil {
			t.Errorf("a key that the node knows: %v", err)
		}
		for _, members := range [][]*nodetest.Member{{l.follower}, {l.follower, l.leader}} {
			var page api.Keys
			answer, err := clustertest.Dial(l.Cluster, l.app, members...).Do(t.Context(), api.KeyList, api.KeyListQuery{}, &page)
			if err != nil || len(page.Keys) == 0 || (answer.StateAge == 0) != (len(members) > 1) {
				t.Errorf("a client of %d nodes lists %d keys by a state of %v ago: %v", len(members), len(page.Keys), answer.StateAge, err)
			}
		}
	})
}

func TestANodeWithoutAStateSaysToTryAgain(t *testing.T) {
	t.Parallel()
	if os.Getenv("KEYCUSTODIAN_TEST_HOSTED") != "" {
		t.Skip("a member of a host has a state after this start")
	}
	synctest.Test(t, func(t *testing.T) {
		l, ctx := start(t, nodetest.Options{}), t.Context()
		l.CrashAll(l.Members...)
		l.follower.Start()
		time.Sleep(30 * time.Second)
		if _, known := l.follower.View().Cluster(); known {
			t.Fatal("the node has a state")
		}
		operator := clustertest.Dial(l.Cluster, l.Operators[0], l.follower)
		for _, route := range api.Routes() {
			if route.Method != "GET" || route.May(api.Anyone) {
				continue
			}
			switch err := do(ctx, operator, route.Name, nil); route.Name {
			case api.ClusterStatus, api.DeviceInfo, api.OperatorList, api.Metrics:
				if err != nil {
					t.Errorf("%s: %v", route.Name, err)
				}
			default:
				l.wantCode(route.Name, err, api.CodeNoQuorum)
			}
		}
		_, err := l.follower.ListKeys(ctx, node.KeyFilter{})
		l.leader = l.follower // which explains the errors
		l.wantCode("ListKeys", err, api.CodeNoQuorum)
		_, err = l.follower.ShowKeys(ctx, "")
		l.wantCode("ShowKeys", err, api.CodeNoQuorum)
		if !errors.Is(err, local.ErrNothingYet) {
			t.Errorf("ShowKeys does not say that the node has no state: %v", err)
		}
		_, err = l.follower.CallerOf(l.app.Public().Fingerprint())
		l.wantCode("CallerOf", err, api.CodeNoQuorum)
	})
}

// Each read barrier takes a round trip, and there is one at a time.
func TestStrangersShareTheQuestionsToTheLeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		l.settle()
		l.Network.Delay(l.leader.Host, l.follower.Host, 100*time.Millisecond)
		stranger, began := clustertest.Dial(l.Cluster, nodetest.NewOperator("stranger"), l.follower), time.Now()
		var asking sync.WaitGroup
		for range 50 {
			asking.Go(func() { l.wantCode("a stranger", do(t.Context(), stranger, api.KeyList, nil), api.CodeForbidden) })
		}
		if asking.Wait(); time.Since(began) > time.Second {
			t.Errorf("50 refusals took %v", time.Since(began))
		}
	})
}
