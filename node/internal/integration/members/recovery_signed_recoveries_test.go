package members_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// undoneRemoval is a cluster whose recovery has undone the removal of the last of its three operators.
type undoneRemoval struct {
	*nodetest.Cluster
	t       *testing.T
	removed string // the name of the operator who is back
	path    string // the first operator's cluster file, which has pinned the removal
	output  strings.Builder
}

func withUndoneRemoval(t *testing.T, members, survivors int, test func(*testing.T, *undoneRemoval)) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, members, nodetest.Options{Operators: 3, Approvals: 2, Blank: true})
		u := &undoneRemoval{Cluster: c, t: t, removed: c.Operators[2].Public().Name}
		u.path = filepath.Join(t.TempDir(), "cluster.json")
		clustertest.Must(t, c.OperatorConfig(0).Cluster.Write(u.path))
		virtualtime.Sleep(15 * time.Second)
		u.recoverWithout(c.Members[:survivors], c.Members[survivors:], func() {
			u.govern(api.GovernRequest{Remove: []string{u.removed}})
			must(u.store().RefreshOperators(t.Context()))
		})
		test(t, u)
	})
}

// recoverWithout recovers the cluster from survivors that were down during change.
func (u *undoneRemoval) recoverWithout(survivors, lost []*nodetest.Member, change func()) {
	u.CrashAll(survivors...)
	virtualtime.Sleep(15 * time.Second)
	change()
	u.CrashAll(lost...)
	var names []string
	for _, m := range lost {
		names = append(names, m.Name)
	}
	for _, m := range survivors[1:] {
		m.Start()
	}
	clustertest.RecoverAt(u.t, u.Cluster, survivors[0], names...)
	virtualtime.Sleep(30 * time.Second)
	u.output.Reset()
}

// govern changes the operators without using the cluster file.
func (u *undoneRemoval) govern(request api.GovernRequest) {
	ceremony := must(operator.New(u.OperatorConfig(0)).Govern(u.t.Context(), request))
	for open := range u.Leader().View().OpenCeremonies() {
		clustertest.Must(u.t, u.Operators[1].Approve(u.t.Context(), u.Leader().Node, open.ID))
	}
	virtualtime.Sleep(15 * time.Second)
	if shown := must(operator.New(u.OperatorConfig(0)).Wait(u.t.Context(), ceremony)); shown.State != api.CeremonyDone {
		u.t.Fatalf("the change of operators is %s", shown.State)
	}
}

func (u *undoneRemoval) addOperator(name string) {
	u.govern(api.GovernRequest{Add: []api.OperatorKey{{Name: name, Public: nodetest.NewOperator(name).Public().Public}}})
}

// store loads the cluster file, as each command does.
func (u *undoneRemoval) store() *trust.Store {
	file := must(client.ReadClusterFile(u.path))
	config := file.Config(u.Operators[0].Key)
	config.File, config.Dial = u.path, u.Network.Host("127.0.2.1").Dial
	remote := must(client.New(config))
	u.t.Cleanup(remote.Close)
	printf := func(format string, args ...any) { fmt.Fprintf(&u.output, format+"\n", args...) }
	return &trust.Store{
		Client: remote, File: file, Path: u.path, Infof: printf, Notef: printf,
		Busy: func(string) func() { return func() {} },
	}
}

func (u *undoneRemoval) refreshMembers() {
	s := u.store()
	s.TrustRemovals = true
	clustertest.Must(u.t, s.Refresh(u.t.Context()))
}

// wantFollowed follows the recovery, and checks that the file then pins the cluster's operators.
func (u *undoneRemoval) wantFollowed() {
	u.t.Helper()
	_, err := u.store().FollowRecovery(u.t.Context())
	_, current := u.Leader().Pins()
	if pinned := u.store().File.Operators; err != nil || pinned.Digest != current.Digest {
		u.t.Fatalf("the file pins set %d, which is not the cluster's set %d: %v\n%s", pinned.Number, current.Number, err, &u.output)
	}
}

func (u *undoneRemoval) wantOutput(want string) {
	u.t.Helper()
	if !strings.Contains(u.output.String(), want) {
		u.t.Errorf("want %q in:\n%s", want, &u.output)
	}
}

func (u *undoneRemoval) chain() api.GovernChain {
	return must(u.Socket(u.Members[0]).OperatorChain(u.t.Context(), api.ChainQuery{}))
}

// wantIgnored checks that the file keeps its operators if the only node responds with chain.
func (u *undoneRemoval) wantIgnored(what string, chain api.GovernChain) {
	u.t.Helper()
	body := must(json.Marshal(chain))
	dial := func(context.Context) (net.Conn, error) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			http.ReadRequest(bufio.NewReader(far))
			fmt.Fprintf(far, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
		}()
		return near, nil
	}
	s := u.store()
	before := s.File.Operators.Digest
	s.Client = must(client.New(client.Config{Addresses: []string{"unix:liar"}, DialSocket: dial}))
	defer s.Client.Close()
	if _, err := s.FollowRecovery(u.t.Context()); err != nil || u.store().File.Operators.Digest != before {
		u.t.Errorf("%s: the file pins set %d: %v", what, u.store().File.Operators.Number, err)
	}
}

func TestAClusterFileReturnsToTheRecoveredOperators(t *testing.T) {
	withUndoneRemoval(t, 3, 1, func(t *testing.T, u *undoneRemoval) {
		if set := must(u.store().RefreshOperators(t.Context())); set.Number != 2 {
			t.Errorf("an ordinary command has returned the file to set %d", set.Number)
		}
		u.wantOutput("nodectl cluster refresh")

		u.refreshMembers()
		u.wantFollowed()
		u.wantOutput("nodectl operator remove " + u.removed)
		previous := must(client.ReadClusterFile(clusterfile.FormerPath(u.path, u.store().File.Cluster.ID) + "-1"))
		if previous.Operators.Number != 2 || len(previous.Cluster.Members) != 3 {
			t.Errorf("the retained file has set %d and %d members", previous.Operators.Number, len(previous.Cluster.Members))
		}

		s := u.store()
		op := operator.New(operator.Config{Client: s.Client, Signer: u.Operators[0].Key, Cluster: s.File, Path: u.path})
		must(op.Backup(t.Context(), filepath.Join(t.TempDir(), "after.backup")))
		must(op.Govern(t.Context(), api.GovernRequest{Remove: []string{u.removed}}))
	})
}

func TestAClusterFileFollowsOperatorsWhoChangedAfterTheRecovery(t *testing.T) {
	testtier.Long(t)
	for _, added := range [][]string{{"dave"}, {"dave", "erin"}} {
		t.Run(fmt.Sprint(len(added)), func(t *testing.T) {
			withUndoneRemoval(t, 3, 1, func(t *testing.T, u *undoneRemoval) {
				for _, name := range added {
					u.addOperator(name)
				}
				u.wantFollowed() // before the members, as in nodectl cluster refresh
				u.refreshMembers()
				u.wantFollowed()
			})
		})
	}
}

func TestAClusterFileFindsTheRecoveryAtAnyMemberAndFollowsASecondOne(t *testing.T) {
	testtier.Long(t)
	withUndoneRemoval(t, 5, 2, func(t *testing.T, u *undoneRemoval) {
		u.refreshMembers()
		s := u.store()
		s.Client.Prefer(u.Members[1].Addr()) // this survivor has no proof
		if set := must(s.FollowRecovery(t.Context())); set.Number != 1 {
			t.Fatalf("the file pins set %d", set.Number)
		}

		first, third := u.chain(), u.Add()
		virtualtime.Sleep(time.Minute)
		u.refreshMembers()
		u.recoverWithout(u.Members[1:2], []*nodetest.Member{u.Members[0], third}, func() {
			u.govern(api.GovernRequest{Remove: []string{u.removed}})
			u.wantFollowed()
		})
		u.refreshMembers()
		u.wantFollowed()
		u.wantOutput("nodectl operator remove " + u.removed)

		u.govern(api.GovernRequest{Remove: []string{u.removed}})
		u.wantFollowed()
		u.wantIgnored("the first recovery", first)
	})
}

func TestARecoveryCannotBeReplayedToAClusterFile(t *testing.T) {
	withUndoneRemoval(t, 3, 1, func(t *testing.T, u *undoneRemoval) {
		replay := u.chain()
		u.refreshMembers()
		u.wantFollowed()
		firstSet := u.store().File.Operators
		u.govern(api.GovernRequest{Remove: []string{u.removed}}) // results in the very set that was undone
		u.wantFollowed()
		u.wantIgnored("a file that has returned before", replay)

		// This file has missed both the first removal and the recovery.
		stale := must(client.ReadClusterFile(clusterfile.FormerPath(u.path, u.store().File.Cluster.ID) + "-1"))
		stale.Operators, u.path = firstSet, filepath.Join(t.TempDir(), "cluster.json")
		clustertest.Must(t, stale.Write(u.path))
		must(u.store().RefreshOperators(t.Context()))
		u.wantIgnored("a file that has verified a later change", replay)
	})
}

func TestAClusterFileIgnoresAForgedRecovery(t *testing.T) {
	withUndoneRemoval(t, 3, 1, func(t *testing.T, u *undoneRemoval) {
		chain := u.chain()
		chain.Recoveries[0].Approvals = chain.Recoveries[0].Approvals[1:] // one of the two is the removed operator
		u.wantIgnored("too few signatures", chain)

		chain = u.chain()
		chain.Recoveries[0].Proof = u.Leader().View().ProveCluster()
		u.wantIgnored("the proof of another state", chain)

		chain = u.chain()
		stolen, forged := u.Operators[2].Public().Public, nodetest.NewOperator("mallory").Public().Public
		chain.Recoveries[0].Proof = bytes.Replace(chain.Recoveries[0].Proof, stolen, forged, 1)
		u.wantIgnored("other operators in the proof", chain)
	})
}

func TestAClusterFileDoesNotReturnWhileAMemberHasOtherOperators(t *testing.T) {
	testtier.Long(t)
	withUndoneRemoval(t, 3, 1, func(t *testing.T, u *undoneRemoval) {
		for _, m := range u.Members[1:] {
			u.Network.Partition(u.Members[0].Host, m.Host)
			m.Start()
		}
		virtualtime.Sleep(30 * time.Second)
		s := u.store()
		s.Client.Prefer(u.Members[0].Addr())
		if _, err := s.FollowRecovery(t.Context()); err == nil || u.store().File.Operators.Number != 2 {
			t.Errorf("the file pins set %d: %v", u.store().File.Operators.Number, err)
		}

		// The operators keep the other members, and reach them with the retained file.
		u.CrashAll(u.Members[1:]...)
		u.refreshMembers()
		u.wantFollowed()
		u.Members[0].Crash()
		u.Members[1].Start()
		u.Members[2].Start()
		virtualtime.Sleep(30 * time.Second)
		u.path = clusterfile.FormerPath(u.path, s.File.Cluster.ID) + "-1"
		u.wantFollowed()
	})
}
