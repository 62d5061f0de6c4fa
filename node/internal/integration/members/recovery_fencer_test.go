package members_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
	"github.com/keycustodian/keycustodian/transport"
)

// runWithKey runs a test on a cluster with its own Raft group, two operators and the key k-0.
func runWithKey(t *testing.T, size int, test func(t *testing.T, c *nodetest.Cluster)) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, size, nodetest.Options{Operators: 2, Approvals: 2})
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		clustertest.AwaitCopies(t, c, c.Leader(), size, "k-0")
		virtualtime.Sleep(15 * time.Second)
		test(t, c)
	})
}

// isolateSurvivors cuts the first count members off from the others.
func isolateSurvivors(c *nodetest.Cluster, count int) {
	for _, m := range c.Members[count:] {
		for _, survivor := range c.Members[:count] {
			c.Network.Partition(survivor.Host, m.Host)
			c.Network.Drop(survivor.Host, m.Host)
		}
	}
	virtualtime.Sleep(15 * time.Second)
}

// split restores the cluster at its first count members, while the others run as a second cluster.
func split(t *testing.T, c *nodetest.Cluster, count int) {
	t.Helper()
	isolateSurvivors(c, count)
	clustertest.RestoreSurvivors(t, c, c.Members[:count]...)
	virtualtime.Sleep(30 * time.Second)
}

func heal(c *nodetest.Cluster) {
	c.Network.HealAll()
	virtualtime.Sleep(30 * time.Second)
}

func wantFenced(t *testing.T, want bool, members ...*nodetest.Member) {
	t.Helper()
	for _, m := range members {
		if err := m.Ready(); errors.Is(err, local.ErrFenced) != want {
			t.Fatalf("%s: want fenced = %v, got %v", m.Name, want, err)
		}
	}
}

func wantWarning(t *testing.T, c *nodetest.Cluster, m *nodetest.Member, want string, cause api.Cause) {
	t.Helper()
	status, warnings := clustertest.StatusOn(c, m, api.TopicSecondCluster)
	first, _, _ := strings.Cut(warnings, "\n")
	if !strings.Contains(first, want) || status.WarningCauses[first] != cause {
		t.Errorf("%s: want a warning with %q and cause %q, got %q, %v",
			m.Name, want, cause, warnings, status.WarningCauses)
	}
}

// wantSplitObstacles checks how many diverged or fenced members block a rekey.
func wantSplitObstacles(t *testing.T, m *nodetest.Member, want int) {
	t.Helper()
	check, err := clustertest.CeremoniesOf(m.Node).CheckRekey(t.Context(), dkek.NodeID{}, dkek.NodeID{})
	if got := strings.Count(strings.Join(check.Obstacles, ""), "has diverged or was fenced"); err != nil || got != want {
		t.Fatalf("want %d obstacles for split members, got %q, %v", want, check.Obstacles, err)
	}
}

// refuseMethod makes a member respond to a peer call as release 0.5.0 does, which does not know it.
func refuseMethod(t *testing.T, m *nodetest.Member, method string) {
	unknown := func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
		return nil, &transport.RemoteError{Code: transport.CodeUnknownMethod, Message: "unknown method"}
	}
	clustertest.Must(t, clustertest.LocalOf(m.Node).Server().Peers().Handle(method, unknown))
}

func TestLostMembersAreFencedAndTheirKeysRescued(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		recovered, lost := c.Members[0], c.Members[1:]
		split(t, c, 1)
		recovered.Restart() // the deliveries must continue
		clustertest.MakeKeys(t, lost[0], "second", 1)
		if _, warnings := clustertest.StatusOn(c, recovered, api.TopicSecondCluster); warnings != "" {
			t.Errorf("a warning about members that cannot be reached: %s", warnings)
		}
		heal(c)

		browser := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		wantRefusals := func(m *nodetest.Member) {
			t.Helper()
			_, useErr := m.Client().Random(t.Context(), 8)
			_, createErr := m.CreateKey(t.Context(), node.KeySpec{Name: "refused", Type: hsm.AES256})
			for _, err := range []error{useErr, createErr, clustertest.ErrOf(m.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "k-0"})), m.Ready()} {
				if !errors.Is(err, local.ErrFenced) {
					t.Fatalf("%s: want ErrFenced, got %v", m.Name, err)
				}
				e := clustertest.APIOf(m.Node).ToAPIError(err)
				if e.Code != api.CodeUnavailable || e.Cause != api.CauseFenced {
					t.Errorf("%s: %#v", m.Name, e)
				}
			}
			status := clustertest.StatusOnSocket(t.Context(), m.Node)
			if status.Node.State != api.StateUnready || status.Node.Cause != api.CauseFenced {
				t.Errorf("%s: %+v", m.Name, status.Node)
			}
		}
		for _, m := range lost {
			wantRefusals(m)
			wantWarning(t, c, m, "this node is fenced", api.CauseFenced)
		}
		wantWarning(t, c, recovered, "node-1 was declared lost, but is running", "")
		peer := transport.Peer{Fingerprint: transport.Fingerprint(recovered.Fingerprint()), Addr: recovered.Addr()}
		err := clustertest.LocalOf(lost[0].Node).CallPeer(t.Context(), peer, "node.word", local.Empty{}, &local.StatusReport{})
		if !errors.Is(err, transport.ErrRemoved) {
			t.Errorf("a call of a lost member to the recovered node: %v", err)
		}

		// The fence outlasts a restart without a majority, and the recovered node does not prevent that start.
		c.CrashAll(lost...)
		lost[0].Start()
		wantFenced(t, true, lost[0])
		virtualtime.Sleep(30 * time.Second)
		wantWarning(t, c, recovered, "It reports that it is fenced", "")
		lost[1].Start()
		virtualtime.Sleep(30 * time.Second)
		wantRefusals(lost[0])

		reply := browser.Get(lost[1], "/v1/cluster/backup")
		if reply.Status != 200 {
			t.Fatalf("backup: %d %s", reply.Status, reply.Body)
		}
		remote := clustertest.Dial(c, c.Operators[0], recovered)
		defer remote.Close()
		backup := reply.Body
		_, err = keybackuptest.Import(t.Context(), keybackuptest.Through(remote), backup, keybackup.Options{})
		clustertest.Must(t, err)
		clustertest.CheckSignAt(t, recovered, "second-0")

		c.CrashAll(lost...)
		virtualtime.Sleep(30 * time.Second)
		if _, warnings := clustertest.StatusOn(c, recovered, api.TopicSecondCluster); warnings != "" {
			t.Errorf("a warning about stopped members: %s", warnings)
		}

		// Stopped members block a rekey until their devices are retired, unless the DKEK is stolen.
		recovered.Restart()
		virtualtime.Sleep(30 * time.Second)
		wantSplitObstacles(t, recovered, 2)
		kcv := clustertest.StatusOnSocket(t.Context(), recovered.Node).DKEK.KCV
		theft := api.RetireRequest{Serial: "escrow-files", KCV: kcv, Lost: true, Reason: "stolen"}
		clustertest.Call(c, recovered, api.DeviceRetire, theft, new(api.Ack))
		wantSplitObstacles(t, recovered, 0)
	})
}

func TestNeitherClusterAdvisesWipingWhileBothRun(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		recovered, lost := c.Members[0], c.Members[1:]
		wantAdvice := func(m *nodetest.Member, wipe, rescue int) {
			t.Helper()
			_, warnings := clustertest.StatusOn(c, m, api.TopicFormerDevice)
			if strings.Count(warnings, "wipe or destroy") != wipe || strings.Count(warnings, "rescue") != rescue {
				t.Errorf("%s: want %d devices to wipe and %d to rescue, got: %s", m.Name, wipe, rescue, warnings)
			}
		}
		split(t, c, 1)
		clustertest.Call(c, lost[0], api.MemberRemove, api.MemberRemoveRequest{Node: recovered.Name}, nil)
		virtualtime.Sleep(15 * time.Second)
		wantAdvice(lost[0], 1, 0)
		clustertest.Must(t, clustertest.LocalOf(lost[0].Node).Fence())
		wantAdvice(lost[0], 0, 1)

		heal(c)
		wantAdvice(recovered, 0, 2)
		remote := clustertest.Dial(c, c.Operators[0], recovered)
		defer remote.Close()
		texts := describe.FormerDevices(t.Context(), remote, api.Endpoint{ID: lost[0].ID().String()})
		if len(texts) != 1 || !strings.Contains(texts[0], "rescue") || strings.Contains(texts[0], "wipe or destroy") {
			t.Errorf("the advice after a replacement: %q", texts)
		}
		lost[1].Crash()
		virtualtime.Sleep(30 * time.Second)
		wantAdvice(recovered, 0, 1) // the other device is kept too, because the recovery has left too few shares
	})
}

// The other lost members do not know the call, like members of 0.5.0, and go on with their majority.
func TestAFencedMemberErasesAndServesNothingForTheOthers(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 5, func(t *testing.T, c *nodetest.Cluster) {
		old, fenced := c.Members[1:4], c.Members[4]
		var holders []dkek.NodeID
		for _, m := range old {
			refuseMethod(t, m, recovery.MethodNotice)
			holders = append(holders, m.ID())
		}
		splitAsRelease080(t, c, 1)
		heal(c)
		wantFenced(t, true, fenced)
		wantWarning(t, c, c.Members[0], "node-1 was declared lost", api.CauseNotFenced)
		clustertest.CheckSignAt(t, old[0], "k-0")
		err := clustertest.ForgeUse(t.Context(), old[0].Node, fenced.ID(), dkek.Fingerprint{}, "k-0", make([]byte, 32))
		if err == nil || !strings.Contains(err.Error(), "fenced") {
			t.Errorf("a forwarded operation: %v", err)
		}

		// The others destroy the key and reshare without the fenced member, which then receives these entries.
		f := &clustertest.Fixture{Cluster: c, T: t}
		sharesOf := func(m *nodetest.Member) []string { return clustertest.FileNames(m.Config.Memory, "shares/") }
		shares := sharesOf(fenced)
		c.Network.Isolate(fenced.Host)
		virtualtime.Sleep(30 * time.Second)
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), old[0].Node, "k-0", time.Second))
		id := clustertest.OpenReshare(t, old[0], node.CeremonyOptions{Holders: holders, Threshold: 2})
		for _, o := range c.Operators {
			clustertest.Must(t, o.Approve(t.Context(), old[0].Node, id))
		}
		c.Eventually("the others have erased the key and their old shares", func() bool {
			return len(f.Objects(old[0])) == 0 && !slices.Contains(sharesOf(old[0]), shares[0])
		})
		index := old[0].View().Index()
		heal(c)
		if fenced.View().Index() < index {
			t.Fatal("the fenced member has not received the entries")
		}
		if len(f.Objects(fenced)) != 1 || !slices.Equal(sharesOf(fenced), shares) {
			t.Errorf("the fenced member has %d objects and the shares %v", len(f.Objects(fenced)), sharesOf(fenced))
		}
	})
}

func TestARestoreFencesItsLostMember(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		file, restored, lost := clustertest.Backup(t, c), c.Members[:2], c.Members[2]
		isolateSurvivors(c, 2)
		c.CrashAll(restored...)
		clustertest.RestoreAll(t, c, restored, file, operator.Restore{})
		clustertest.CheckSignAt(t, lost, "k-0") // under its stale state
		heal(c)
		wantFenced(t, true, lost)

		// The operators can take the member back with another restore.
		c.CrashAll()
		clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{
			Base: clustertest.TheBackup, Trust: []string{clustertest.TheBackup}, Reinstate: []string{lost.Name},
		})
		virtualtime.Sleep(30 * time.Second)
		clustertest.CheckSignAt(t, lost, "k-0")
	})
}

func TestOperatorsCanKeepTheFencedCluster(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		recovered, lost := c.Members[0], c.Members[1:]
		split(t, c, 1)
		heal(c)
		wantFenced(t, true, lost...)
		abandoned := clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(recovered, "/v1/cluster/backup").Body
		c.CrashAll()
		for _, m := range lost {
			clustertest.RemoveFile(m.Config.Memory, local.FencedFile)
			m.Start()
		}
		clustertest.Call(c, c.Leader(), api.MemberRemove, api.MemberRemoveRequest{Node: recovered.Name}, nil)
		remote := clustertest.Dial(c, c.Operators[0], c.Leader())
		defer remote.Close()
		report := must(keybackuptest.Import(t.Context(), keybackuptest.Through(remote), abandoned, keybackup.Options{}))
		if warnings := strings.Join(report.Warnings, "\n"); strings.Contains(warnings, "wipe") {
			t.Errorf("the import advises wiping a member's device: %s", warnings)
		}
		recovered.Start()
		virtualtime.Sleep(30 * time.Second)
		clustertest.MakeKeys(t, lost[0], "after", 1)
		wantFenced(t, false, lost...)
		wantWarning(t, c, recovered, "has not confirmed", api.CauseNotFenced)
	})
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func TestAFencedLeaderRefusesItsHostAndItsFollowers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		leader, follower := c.Leader(), c.Follower()
		clustertest.Must(t, clustertest.LocalOf(leader.Node).Fence())
		if _, err := leader.Encrypt(t.Context(), "kept", []byte("data"), nil); !errors.Is(err, local.ErrFenced) {
			t.Errorf("an operation of the host program: %v", err)
		}
		err := clustertest.DeviceOf(leader.Node).Initialise(t.Context(), "wiped", 1, func() {})
		if !errors.Is(err, local.ErrFenced) {
			t.Errorf("a wipe of the device: %v", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := follower.Client().KeyDisable(ctx, api.KeyRequest{Key: "kept"}); err == nil {
			t.Error("the fenced leader committed a follower's change")
		}
	})
}
