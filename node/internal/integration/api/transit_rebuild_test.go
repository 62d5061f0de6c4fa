package api_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// runRebuild runs a test in a rebuild of the clusters 1 and 2, with the key a/ec. The owner's token is of cluster 2.
func runRebuild(t *testing.T, test func(t *testing.T, f *transitFixture)) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &transitFixture{}
		c := nodetest.StartWith(t, 2, nodetest.Options{
			Transit: true, Blank: true, RebuiltFrom: []dkek.ClusterID{{1}, {2}},
			Now: func(int) time.Time { return time.Now().Add(time.Duration(f.ahead.Load())) },
		})
		f.Fixture, f.at, f.http = &clustertest.Fixture{Cluster: c, T: t}, c.Members[1], c.TransitClient(source)
		status, warning := clustertest.StatusOn(c, f.at, api.TopicRebuild)
		_, err := c.Client().DKEKReshare(t.Context(), api.ReshareRequest{})
		if said := fmt.Sprintf("%v %#v", status, err); strings.Contains(said, hints.For(cause.NoDKEK)) || warning == "" ||
			!slices.Equal(status.RebuiltFrom, []string{dkek.ClusterID{1}.String(), dkek.ClusterID{2}.String()}) {
			t.Fatal(said)
		}
		cards := clustertest.NewExistingCards(t, 1)
		id := clustertest.OpenImport(t, f.at, cards.KCV, clustertest.ImportPart(f.at, 1))
		c.Approve(id, 1)
		clustertest.EnterShares(c, f.at, cards.Shares...)
		c.Done(id)
		clustertest.AwaitDevices(c)
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		_, err = f.at.Client().ImportKey(t.Context(), clustertest.ImportSpec("a/ec", file))
		clustertest.Must(t, err)
		f.owner = newToken()
		f.addToken("owner", dkek.ClusterID{2}, f.owner)
		test(t, f)
	})
}

func (f *transitFixture) addToken(name string, of dkek.ClusterID, token string) {
	f.propose(&fsm.ClientAdd{
		Name: name, Fingerprint: fsm.TokenFingerprint(of, token), Role: fsm.RoleUser, Auth: fsm.AuthToken,
		Prefixes: []string{"a/"}, Verbs: fsm.AllVerbs,
	})
}

func (f *transitFixture) setRebuilding(to *bool) error {
	policy := api.Policy{Copies: 1, StaleForSeconds: 60, DeleteAfterSeconds: 60, Rebuilding: to}
	_, err := operator.New(f.OperatorConfig(0)).Govern(f.T.Context(), api.GovernRequest{Policy: &policy})
	return err
}

func TestNoKeyIsUsedUntilTheRebuildEnds(t *testing.T) {
	runRebuild(t, func(t *testing.T, f *transitFixture) {
		ctx, remote := t.Context(), f.Client()
		clustertest.Must(t, f.setRebuilding(nil))
		f.want(503, f.owner, "PUT a/sign/ec", input, "being rebuilt", "--end-rebuild")
		f.want(503, newToken(), "PUT a/sign/other", input, "being rebuilt")
		f.want(503, "", "GET sys/health", "")
		err := clustertest.ForgeUse(ctx, f.at.Node, f.Members[0].ID(), dkek.Fingerprint{}, "a/ec", make([]byte, 32))
		if !errors.Is(err, node.ErrRebuilding) {
			t.Errorf("a forwarded use: %v", err)
		}
		_, encrypted := remote.KeyEncrypt(ctx, api.EncryptRequest{Key: "a/later", Plaintext: []byte("a")})
		_, created := remote.KeyCreate(ctx, api.KeyCreateRequest{Name: "a/later", Type: "aes-256"})
		for _, err := range []error{encrypted, created} {
			if said, ok := errors.AsType[*api.Error](err); !ok || said.Code.Status() != 503 || said.Cause != api.CauseRebuilding {
				t.Errorf("got %#v", err)
			}
		}
		clustertest.Backup(t, f.Cluster)
		f.propose(&fsm.KeySchedule{Name: "a/ec", Every: time.Hour.Milliseconds()})
		isRotated := func() bool { key, _ := f.at.View().Key("a/ec"); return key.Newest > 1 }
		f.ahead.Store(int64(2 * time.Hour))
		virtualtime.Sleep(20 * time.Second)
		if _, warning := clustertest.StatusOn(f.Cluster, f.at, api.TopicRotation); warning != "" || isRotated() {
			t.Errorf("the schedule does not wait: %s", warning)
		}

		end := fsm.Proposal{Operators: []fsm.Operator{f.Operators[0].Public()}, Approvals: 1, EndsRebuild: true}
		opened, err := clustertest.CeremoniesOf(f.at.Node).OpenOperatorChange(ctx, end, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(opened.ID, 1)
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.Eventually("the key is rotated", isRotated)
		if err := f.setRebuilding(new(true)); !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
			t.Errorf("a second rebuild: %v", err)
		}
	})
}

func TestATokenOfAFormerClusterHasOneClient(t *testing.T) {
	runRebuild(t, func(t *testing.T, f *transitFixture) {
		clustertest.Must(t, f.setRebuilding(new(false)))
		want := func(status int, texts ...string) {
			t.Helper()
			f.Eventually("the follower has the change", func() bool { return f.at.View().Index() == f.Leader().View().Index() })
			f.want(status, f.owner, "PUT a/sign/ec", input, texts...)
		}
		f.addToken("foreign", dkek.ClusterID{3}, f.owner)
		want(200)
		for _, id := range []dkek.ClusterID{{1}, f.at.Cluster()} {
			f.addToken("twin", id, f.owner)
			want(403, "twin and owner")
			f.propose(&fsm.ClientRemove{Fingerprint: fsm.TokenFingerprint(id, f.owner)})
			want(200)
		}
		f.propose(&fsm.ClientRemove{Fingerprint: fsm.TokenFingerprint(dkek.ClusterID{2}, f.owner)})
		want(403, "invalid token")
	})
}
