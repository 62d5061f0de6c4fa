package keybackup_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// rebuild is a backup of the keys a to d, each with two versions and a schedule, and an empty cluster with its DKEK.
type rebuild struct {
	*nodetest.Cluster
	backup []byte
	call   keybackup.Call
	source *nodetest.Cluster // of the backup
}

func withRebuild(t *testing.T, policy node.Policy, test func(*testing.T, rebuild)) {
	withRebuildInto(t, nodetest.Options{Policy: policy}, test)
}

// withRebuildInto is like withRebuild, but starts the empty cluster with the options target.
func withRebuildInto(t *testing.T, target nodetest.Options, test func(*testing.T, rebuild)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		share := clustertest.NewExistingCards(t, 1).Shares[0]
		start := func(options nodetest.Options) *nodetest.Cluster {
			options.Blank = true
			c := nodetest.StartWith(t, 1, options)
			id := clustertest.OpenImport(t, c.Leader(), dkek.KCVOf(share), clustertest.ImportPart(c.Leader(), 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, c.Leader(), share.Clone())
			c.Done(id)
			clustertest.AwaitDevices(c)
			return c
		}
		first, next := start(nodetest.Options{}), start(target)
		for _, name := range []string{"a", "b", "c", "d"} {
			_, err := first.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.AES256, RotateEvery: time.Hour})
			clustertest.Must(t, err)
			_, err = first.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: name})
			clustertest.Must(t, err)
		}
		call := keybackuptest.Through(clustertest.Dial(next, next.Operators[0], next.Leader()))
		test(t, rebuild{next, clustertest.Backup(t, first), call, first})
	})
}

func (r rebuild) run(call keybackup.Call, options keybackup.Options) (keybackup.Report, error) {
	return keybackuptest.Import(r.T.Context(), call, r.backup, options)
}

// importWithout runs an import in which the cluster refuses each version with the given number.
func (r rebuild) importWithout(version uint32, options keybackup.Options) keybackup.Report {
	r.T.Helper()
	refusal := &api.Error{Code: api.CodeBadRequest, Message: "refused"}
	report, err := r.run(func(ctx context.Context, route string, request, response any) error {
		if q, ok := request.(api.KeyImportRequest); ok && q.Version == version {
			return refusal
		}
		return r.call(ctx, route, request, response)
	}, options)
	if !errors.Is(err, refusal) {
		r.T.Fatalf("got %v, want the refusal", err)
	}
	return report
}

func TestALaterImportAddsRefusedVersions(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		var progress []int
		report := r.importWithout(2, keybackup.Options{Progress: func(versions int) { progress = append(progress, versions) }})
		if report.Imported != 4 || len(report.LeftOut) != 4 || !slices.Equal(progress, []int{2, 4, 6, 8}) {
			t.Fatal(report, progress)
		}
		if report, err := r.run(r.call, keybackup.Options{}); err != nil || report.Imported != 4 {
			t.Errorf("%+v, %v", report, err)
		}
	})
}

func TestAnImportDoesNotReviveADisabledKey(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		r.importWithout(2, keybackup.Options{})
		clustertest.Must(t, clustertest.ErrOf(r.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "a"})))

		_, err := r.run(r.call, keybackup.Options{})
		clustertest.Must(t, err)
		view := r.Leader().View()
		for name, want := range map[string]fsm.VersionState{"a": fsm.Disabled, "b": fsm.Enabled} {
			key, _ := view.Key(name)
			if version, _ := view.Version(key.ID, 2); version.State != want {
				t.Errorf("%s@2 is %v, want %v", name, version.State, want)
			}
		}
	})
}

func TestARepeatedImportNamesTheSettingsThatAreMissing(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		interrupted := func(ctx context.Context, route string, request, response any) error {
			if route == api.KeySchedule {
				return io.EOF
			}
			return r.call(ctx, route, request, response)
		}
		if report, err := r.run(interrupted, keybackup.Options{Parallel: 2}); !errors.Is(err, io.EOF) || report.Imported != 4 {
			t.Fatal(report, err)
		}
		if report, err := r.run(r.call, keybackup.Options{}); err != nil || len(report.Notes) != 2 {
			t.Fatal(report, err)
		}
	})
}

// The policy wants more copies than there are devices, so each key has a note.
func TestAParallelImportReportsInOrder(t *testing.T) {
	withRebuild(t, node.Policy{Copies: 2}, func(t *testing.T, r rebuild) {
		firstIsLast := func(ctx context.Context, route string, request, response any) error {
			if q, ok := request.(api.KeyImportRequest); ok && q.Name == "a" && q.Version == 1 {
				virtualtime.Sleep(5 * time.Second)
				if count := r.Leader().View().Count(fsm.TableKeys); count != 2 {
					t.Errorf("%d keys were imported beside the first", count)
				}
			}
			return r.call(ctx, route, request, response)
		}
		report, err := r.run(firstIsLast, keybackup.Options{Parallel: 3})
		if err != nil || report.Imported != 8 || len(report.Notes) != 4 {
			t.Fatal(report, err)
		}
		for i, note := range report.Notes {
			if !strings.HasPrefix(note.String(), fmt.Sprintf("%c: the cluster's policy requires 2 copies, but the key has 1", 'a'+i)) {
				t.Error(i, note)
			}
		}
	})
}

func TestHardwareGetsOneKeyAtATime(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		withCard := func(ctx context.Context, route string, request, response any) error {
			if q, ok := request.(api.KeyQuery); ok && q.Key == "a" {
				virtualtime.Sleep(5 * time.Second)
				if count := r.Leader().View().Count(fsm.TableKeys); count != 0 {
					t.Errorf("%d keys were imported beside the first", count)
				}
			}
			err := r.call(ctx, route, request, response)
			if status, ok := response.(*api.Status); ok {
				status.Devices = append(status.Devices, api.Device{Kind: "smartcard-hsm"})
			}
			return err
		}
		if report, err := r.run(withCard, keybackup.Options{Parallel: 3}); err != nil || report.Imported != 8 {
			t.Fatal(report, err)
		}
	})
}

// This test is in the external package because nodetest imports keybackup.
func TestEveryFieldIsCarriedOrReported(t *testing.T) {
	var view *fsm.View
	synctest.Test(t, func(t *testing.T) { view = nodetest.StartWith(t, 1, nodetest.Options{Blank: true}).Leader().View() })
	keybackup.CheckEveryField(t, view)
}
