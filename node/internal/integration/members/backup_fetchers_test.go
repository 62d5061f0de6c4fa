package members_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// overdue is longer than a fetcher may take to store a change.
const overdue = 16 * time.Minute

func (f *fixture) addFetcher(name string) *nodetest.Operator {
	key := nodetest.NewOperator(name)
	f.askWithApproval(api.ClientAdd, api.ClientAddRequest{Name: name, Public: key.Public().Public, Role: api.Fetcher})
	return key
}

// wantFetchers checks the fetchers in the status of every member.
func (f *fixture) wantFetchers(want ...api.OffsiteFetcher) {
	f.t.Helper()
	time.Sleep(look)
	for _, m := range f.Members {
		status, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicProtection)
		loss := status.Offsite
		if !slices.Equal(loss.Fetchers, want) || loss.Overdue != want[0].Overdue || loss.Since.IsZero() != want[0].Current {
			f.t.Errorf("%s reports %+v, want the fetchers %+v", m.Name, loss, want)
		}
		if strings.Contains(warnings, "stored by the fetcher "+want[0].Name) != want[0].Overdue {
			f.t.Errorf("%s warns %q, but the fetchers are %+v", m.Name, warnings, want)
		}
	}
}

func TestEachFetcherIsJudgedByItsOwnConfirmations(t *testing.T) {
	testtier.Slowest(t)
	withFixture(t, 3, nodetest.Options{}, func(f *fixture) {
		m := f.Members[0]
		time.Sleep(overdue)
		east, west := f.addFetcher("east"), f.addFetcher("west")
		f.fetchAs(east, m)
		f.wantFetchers(api.OffsiteFetcher{Name: "west"}, api.OffsiteFetcher{Name: "east", Current: true})
		time.Sleep(overdue)
		f.wantFetchers(api.OffsiteFetcher{Name: "west", Overdue: true}, api.OffsiteFetcher{Name: "east", Current: true})

		// A fetcher whose confirmation was lost must repeat it, whatever the others have confirmed.
		request := api.BackupCheckRequest{Digest: m.View().BackupDigest().String()}
		for who, want := range map[*nodetest.Operator]bool{east: false, west: true} {
			check, err := clustertest.Dial(f.Cluster, who, f.Members[1]).ClusterBackupCheck(f.t.Context(), request)
			if err != nil || check.Behind != want {
				f.t.Errorf("the check of %s returned %+v, %v", who.Name, check, err)
			}
		}

		f.fetchAs(west, f.Members[1])
		clustertest.MakeKey(f.t, m, "payroll")
		time.Sleep(overdue)
		f.fetchAs(east, f.Members[2])
		f.fetch(m)
		f.wantFetchers(api.OffsiteFetcher{Name: "west", Overdue: true}, api.OffsiteFetcher{Name: "east", Current: true})
		for _, m := range f.Members {
			m.Close()
		}
		for _, m := range f.Members {
			m.Start()
		}
		f.wantFetchers(api.OffsiteFetcher{Name: "west", Overdue: true}, api.OffsiteFetcher{Name: "east", Current: true})
		text := safety.DescribeLoss(f.wantLoss(m, 1, 0))
		if !strings.Contains(text, "backups of west survived") || !strings.Contains(text, "stored by east") {
			f.t.Errorf("the loss is described as %q", text)
		}

		clustertest.Call(f.Cluster, m, api.ClientRemove, api.ClientRemoveRequest{Client: "west"}, nil)
		f.wantFetchers(api.OffsiteFetcher{Name: "east"}) // the removal is itself a change
		f.fetchAs(east, m)
		f.wantFetchers(api.OffsiteFetcher{Name: "east", Current: true})
		clustertest.Call(f.Cluster, m, api.ClientRemove, api.ClientRemoveRequest{Client: "east"}, nil)
		f.fetch(m)
		f.wantLoss(m, 0, 0)
	})
}

func TestAnOperatorsBackupDoesNotHideAStoppedFetcherAfterARekey(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		m, vault := f.Members[0], f.addFetcher("vault")
		clustertest.MakeKey(f.t, m, "root")
		f.fetchAs(vault, m)
		clustertest.RekeyUpTo(f.Cluster, api.RekeyRetire)
		f.fetch(m)
		if loss := f.status(m).Offsite; !loss.MayNeedFormerDKEK || loss.Since.IsZero() || loss.StoredBy != "vault" {
			f.t.Errorf("after the rekey: %+v", loss)
		}
		clustertest.RekeyStep(f.Cluster)
		f.fetch(m)
		if loss := f.status(m).Offsite; !loss.MayNeedFormerDKEK || loss.Versions != 1 || !loss.At.IsZero() {
			f.t.Errorf("after the retirement: %+v", loss)
		}
		f.fetchAs(vault, m)
		loss := f.wantLoss(m, 0, 0)
		if text := safety.DescribeLoss(loss); loss.MayNeedFormerDKEK || !strings.Contains(text, "cannot be opened") {
			f.t.Errorf("with a current backup, but no escrow: %+v, %s", loss, text)
		}
	})
}

// A file of release 0.6.0 has only the newest record of any caller.
func TestAFetchersRecordIsRecoveredFromAnOldFile(t *testing.T) {
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		old, m, vault := f.Members[0], f.Members[1], f.addFetcher("vault")
		oldNode := clustertest.LocalOf(old.Node)
		refuse := func(context.Context, *fsm.Member, local.Empty) (local.Empty, error) {
			return local.Empty{}, errors.New("unavailable")
		}
		local.Handle(oldNode, backup.MethodFetchers, refuse)
		f.fetchAs(vault, old)
		f.wantFetchers(api.OffsiteFetcher{Name: "vault", Current: true})

		var record backup.SentRecordForTest
		clustertest.Must(f.t, oldNode.CallMember(f.t.Context(), m.ID(), "backup.offsite", local.Empty{}, &record))
		content, err := local.WireEncoder.Marshal(record)
		clustertest.Must(f.t, err)
		clustertest.Must(f.t, clustertest.LocalOf(m.Node).Files().Write("backup-offsite", content))
		local.Handle(oldNode, "backup.offsite", refuse) // leaves only the file
		m.Restart()
		time.Sleep(look)
		f.wantLoss(m, 0, 0)
	})
}

func TestEveryMemberKnowsOfKeysThatOnlyAnOlderBackupHas(t *testing.T) {
	testtier.Long(t)
	withFixture(t, 2, nodetest.Options{}, func(f *fixture) {
		m, other, vault := f.Members[0], f.Members[1], f.addFetcher("vault")
		clustertest.RekeyUpTo(f.Cluster, api.RekeyRetire)
		b := clustertest.ReadBackup(f.t, f.fetchAs(vault, m))
		f.wantFetchers(api.OffsiteFetcher{Name: "vault", Current: true})
		_, err := clustertest.Dial(f.Cluster, vault, m).ClusterBackupConfirm(f.t.Context(),
			api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time), HasMissingKeys: true})
		clustertest.Must(f.t, err)
		f.wantFetchers(api.OffsiteFetcher{Name: "vault", Current: true, HasMissingKeys: true})
		m.Close()
		other.Restart()
		m.Start()
		f.wantFetchers(api.OffsiteFetcher{Name: "vault", Current: true, HasMissingKeys: true})
		status, warnings := clustertest.StatusOn(f.Cluster, other, api.TopicBackup)
		if !status.Offsite.MayNeedFormerDKEK || !strings.Contains(warnings, "the fetcher vault has an older backup") {
			f.t.Errorf("the status has %+v and the warnings %q", status.Offsite, warnings)
		}

		f.fetchAs(vault, other)
		f.wantFetchers(api.OffsiteFetcher{Name: "vault", Current: true})
	})
}
