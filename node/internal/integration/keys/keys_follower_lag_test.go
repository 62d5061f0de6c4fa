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

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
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

func (f *keysFixture) grants() []grant {
	ctx := f.t.Context()
	app, operator := clustertest.Dial(f.Cluster, f.app, f.follower), clustertest.Dial(f.Cluster, f.Operators[0], f.follower)
	signs := func(key string) func() error { return func() error { return sign(ctx, app, key, "text") } }
	named := func(route, key string) func() { return func() { f.must(route, api.KeyRequest{Key: key}) } }
	makes := func(key string) func() { return func() { f.create(key, hsm.ECDSAP256) } }
	with := func(key string, then func()) func() { return func() { makes(key)(); then() } }
	late, wider, reader := nodetest.NewOperator("late"), nodetest.NewOperator("wider"), nodetest.NewOperator("reader")
	again := func(who *nodetest.Operator) func() {
		return func() { f.must(api.ClientRemove, api.ClientRemoveRequest{Client: who.Name}); f.add(who, "") }
	}
	second := nodetest.NewOperator("second")
	var opened *node.CeremonyInfo
	open := func() {
		var err error
		opened, err = clustertest.OpenKeyRule(ctx, f.leader.Node, fmt.Sprint("any", time.Now().UnixNano()), 1, nil, node.CeremonyOptions{})
		clustertest.Must(f.t, err)
	}
	some := func(n int, err error) error {
		if err == nil && n == 0 {
			return errors.New("the list is empty")
		}
		return err
	}
	return []grant{
		{"a client is added", nil, func() { f.add(late, "") }, func() error { return sign(ctx, clustertest.Dial(f.Cluster, late, f.follower), "k", "text") }},
		{"a client gets more keys", func() { f.add(wider, "other/") }, again(wider),
			func() error { return sign(ctx, clustertest.Dial(f.Cluster, wider, f.follower), "k", "text") }},
		{"an auditor becomes a user", func() {
			f.must(api.ClientAdd, api.ClientAddRequest{Name: reader.Name, Public: reader.Public().Public, Role: api.Auditor})
		}, again(reader), func() error { return sign(ctx, clustertest.Dial(f.Cluster, reader, f.follower), "k", "text") }},
		{"a key is made", nil, makes("made"), signs("made")},
		{"a key is made and shown", nil, makes("shown"), func() error { return do(ctx, app, api.KeyShow, api.KeyQuery{Key: "shown"}) }},
		{"a key is made and shown to the program", nil, makes("own"),
			func() error { _, err := f.follower.Client().KeyShow(ctx, api.KeyQuery{Key: "own"}); return err }},
		{"a key is made and listed", nil, makes("listed"), func() error {
			var page api.Keys
			_, err := app.Do(ctx, api.KeyList, api.KeyListQuery{Prefix: "listed"}, &page)
			return some(len(page.Keys), err)
		}},
		{"a key is made and listed for the program", nil, makes("paged"), func() error {
			page, err := f.follower.Client().KeyList(ctx, api.KeyListQuery{Prefix: "paged"})
			return some(len(page.Keys), err)
		}},
		{"a key is rotated", makes("rotated"), named(api.KeyRotate, "rotated"), signs("rotated@2")},
		{"a key is enabled", with("off", named(api.KeyDisable, "off")), named(api.KeyEnable, "off"), signs("off")},
		{"a key is undeleted", with("gone", func() {
			clustertest.Must(f.t, clustertest.ErrOf(f.leader.Client().KeyDelete(ctx, api.KeyDeleteRequest{Key: "gone"})))
		}), named(api.KeyUndelete, "gone"),
			signs("gone")},
		{"a limit is lifted", with("rare", func() {
			f.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "rare", Count: 1, PerSeconds: 3600}})
			f.settle()
			clustertest.Must(f.t, sign(ctx, app, "rare", "the only one"))
		}), func() { f.must(api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "rare"}) }, signs("rare")},
		{"a rule is removed", with("freed", func() { f.rule("freed", 1) }), func() { f.rule("freed", 0) }, signs("freed")},
		{"a use is approved", with("ruled", func() {
			f.rule("ruled", 1)
			f.settle()
			f.wantCode("before the approval", signs("ruled")(), api.CodeUnapproved)
		}), f.approveUses, signs("ruled")},
		{"a ceremony is opened", nil, open, func() error { return do(ctx, operator, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID.String()}) }},
		{"a ceremony is opened and shown to the program", nil, open, func() error { _, err := f.follower.Ceremony(ctx, opened.ID); return err }},
		{"an operator is added", nil, func() {
			cluster, _ := f.leader.View().Cluster()
			proposal := fsm.Proposal{Approvals: 1, Policy: cluster.Policy, Operators: []fsm.Operator{f.Operators[0].Public(), second.Public()}}
			govern, err := clustertest.CeremoniesOf(f.leader.Node).OpenOperatorChange(ctx, proposal, node.CeremonyOptions{})
			clustertest.Must(f.t, err)
			f.Approve(govern.ID, 1)
			f.Done(govern.ID)
		}, func() error { return do(ctx, clustertest.Dial(f.Cluster, second, f.follower), api.MemberList, nil) }},
	}
}

func (f *keysFixture) prepare(grants []grant) {
	for _, g := range grants {
		if g.before != nil {
			g.before()
		}
	}
	f.settle()
}

func TestAFollowerThatLagsRefusesNothingThatWasGranted(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		grants := f.grants()
		f.prepare(grants)
		f.Network.Delay(f.leader.Host, f.follower.Host, 80*time.Millisecond)
		for _, g := range grants {
			g.change()
			if err := g.ask(); err != nil {
				t.Errorf("%s: %v", g.name, err)
			}
			f.settle()
		}
	})
}

func TestAFollowerThatLagsFindsTheVersionOfASignatureOrCiphertext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := startKeysFixture(t, nodetest.Options{}), t.Context()
		f.create("aes", hsm.AES256)
		f.settle()
		f.Network.Delay(f.leader.Host, f.follower.Host, 80*time.Millisecond)
		app := clustertest.Dial(f.Cluster, f.app, f.follower)
		_, err := f.leader.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"})
		clustertest.Must(f.t, err)
		key, err := f.leader.Key(ctx, "k@2")
		clustertest.Must(f.t, err)
		signature, err := key.Sign(nil, digest("text"), crypto.SHA256)
		clustertest.Must(f.t, err)
		var verified api.VerifyResponse
		if _, err = app.Do(ctx, api.KeyVerify, api.VerifyRequest{Key: "k", Hash: "sha256", Input: digest("text"), Signature: signature},
			&verified); err != nil || !verified.Valid {
			t.Errorf("verify: %+v, %v", verified, err)
		}
		f.must(api.KeyRotate, api.KeyRequest{Key: "aes"})
		sealed, err := f.operator.Encrypt(ctx, "aes", []byte("text"), nil)
		clustertest.Must(f.t, err)
		_, err = app.Decrypt(ctx, "aes", sealed.Ciphertext, nil)
		clustertest.Must(f.t, err)
	})
}

func TestAFollowerThatIsCutOffSaysToTryAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		grants := f.grants()
		f.prepare(grants)
		f.cutOff(f.follower)
		for _, g := range grants {
			g.change()
			f.wantCode(g.name, g.ask(), api.CodeNoQuorum)
		}
		if err := sign(t.Context(), clustertest.Dial(f.Cluster, f.app, f.follower), "k", "text"); err != nil {
			t.Errorf("a key that the node knows: %v", err)
		}
		for _, members := range [][]*nodetest.Member{{f.follower}, {f.follower, f.leader}} {
			var page api.Keys
			answer, err := clustertest.Dial(f.Cluster, f.app, members...).Do(t.Context(), api.KeyList, api.KeyListQuery{}, &page)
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
		f, ctx := startKeysFixture(t, nodetest.Options{}), t.Context()
		f.CrashAll(f.Members...)
		clustertest.ForgetCommits(f.follower)
		f.follower.Start()
		virtualtime.Sleep(30 * time.Second)
		if _, known := f.follower.View().Cluster(); known {
			t.Fatal("the node has a state")
		}
		operator := clustertest.Dial(f.Cluster, f.Operators[0], f.follower)
		for _, route := range api.Routes() {
			if route.Method != "GET" || route.May(api.Anyone) {
				continue
			}
			switch err := do(ctx, operator, route.Name, nil); route.Name {
			case api.ClusterStatus, api.DeviceInfo, api.OperatorList, api.Metrics, api.PlanList:
				if err != nil {
					t.Errorf("%s: %v", route.Name, err)
				}
			case api.PlanShow, api.RestoreEvidence, api.RestoreLog, api.RestoreBackup: // see TestOnlyPinnedOperatorsGetEvidence
			default:
				f.wantCode(route.Name, err, api.CodeNoQuorum)
			}
		}
		_, err := f.follower.Client().KeyList(ctx, api.KeyListQuery{})
		f.leader = f.follower // which explains the errors
		f.wantCode("KeyList", err, api.CodeNoQuorum)
		if !errors.Is(err, local.ErrStateNotLoaded) {
			t.Errorf("KeyList does not say that the node has no state: %v", err)
		}
	})
}

// Each read barrier takes a round trip, and there is one at a time.
func TestStrangersShareTheQuestionsToTheLeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		f.settle()
		f.Network.Delay(f.leader.Host, f.follower.Host, 100*time.Millisecond)
		stranger, began := clustertest.Dial(f.Cluster, nodetest.NewOperator("stranger"), f.follower), time.Now()
		var asking sync.WaitGroup
		for range 50 {
			asking.Go(func() { f.wantCode("a stranger", do(t.Context(), stranger, api.KeyList, nil), api.CodeForbidden) })
		}
		if asking.Wait(); time.Since(began) > time.Second {
			t.Errorf("50 refusals took %v", time.Since(began))
		}
	})
}
