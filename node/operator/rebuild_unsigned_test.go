package operator_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/keybackup"
)

func TestARebuildFromAHostsSnapshot(t *testing.T) {
	testtier.Long(t)
	inLostSiteOn(t, true /* hosted */, func(t *testing.T, s *lostSite) {
		ctx := t.Context()
		_, err := s.as(0).Client().KeyRotate(ctx, api.KeyRequest{Key: "app/data"}) // after the last signed backup
		must(t, err)
		root, err := s.as(0).Client().KeyShow(ctx, api.KeyQuery{Key: "root"})
		must(t, err)
		s.former = s.service()
		virtualtime.Sleep(time.Second) // every node applies the rotation
		snapshot, backup := bytes.NewBufferString("rows"), new(bytes.Buffer)
		_, err = s.nodes[0].Embedder.Replica.Snapshot().WriteTo(snapshot)
		must(t, err)
		_, err = node.ExtractBackup(backup, bytes.NewReader(snapshot.Bytes()), -1)
		must(t, err)
		dir := filepath.Dir(s.setup.From.Backup)
		path := filepath.Join(dir, "custodians.unsigned")
		must(t, os.WriteFile(path, backup.Bytes(), 0o600))
		s.loseNodes()

		wantRefusal := func(what string, err error) {
			t.Helper()
			if !errors.Is(err, fsm.ErrUnsignedBackup) {
				t.Fatalf("%s: got %v, want ErrUnsignedBackup", what, err)
			}
		}
		_, err = keybackup.Open(bytes.NewReader(backup.Bytes()), keybackup.Options{})
		wantRefusal("import", err)
		s.setup.From.Backup = path
		_, err = s.as(0).PlanSetup(ctx, s.setup)
		wantRefusal("without acceptance", err)
		s.setup.From.Backup, s.setup.From.AcceptUnsigned = dir, true
		_, err = s.as(0).PlanSetup(ctx, s.setup)
		wantRefusal("newest in a directory", err)
		s.setup.From.Backup = path
		unnamed := s.setup
		unnamed.People, unnamed.Escrow = nil, nil
		_, err = s.as(0).PlanSetup(ctx, unnamed)
		wantText(t, err, "cannot confirm the escrow keys")

		p := s.reviewAs(0)
		wantText(t, errors.New(p.Headline), "you are accepting an UNSIGNED backup")
		wantWarningLine(t, p, "removed or replaced approval rules")
		wantWarningLine(t, p, "none of these keys had an approval rule: app/data@1, app/data@2, app/data@3, app/own@1")
		wantWarningLine(t, p, fmt.Sprintf("root@1 (SHA-256 %v)", fsm.FingerprintOf(root.Versions[0].Public)))
		s.rebuild(s.once)
		s.checkService()
	})
}
