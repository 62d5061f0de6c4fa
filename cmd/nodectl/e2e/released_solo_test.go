package e2e

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A release's node replays a log with an approved import into an existing key. It still knows its settings, and that
// the fetcher stores a key which the cluster has lost.
func TestReleasedSoloNodeStarts(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "solo.tar.gz", func(s sample) {
		s.startPlanned(0)
		alice := s.operator("D/cluster.json", "alice.pem").Client()
		key, err := alice.KeyShow(s.t.Context(), api.KeyQuery{Key: "imported"})
		if err != nil || len(key.Versions) != 2 || key.Rule == nil {
			s.t.Errorf("got %+v and error %v, want two versions and a rule", key, err)
		}
		status, _, err := alice.Status(s.t.Context())
		s.must(err)
		if got := status.Offsite; got == nil || len(got.Fetchers) != 1 || !got.Fetchers[0].HasMissingKeys {
			s.t.Errorf("the off-site backup is %+v, want one fetcher with missing keys", got)
		}

		backup, err := fsm.ReadBackup(bytes.NewReader(s.file("solo.backup")))
		s.must(err)
		member, _ := backup.Machine.State().Member(backup.Node)
		if got := member.Settings; got == nil || got.SealSource != "file" || !got.ScratchInMemory {
			s.t.Errorf("the member's settings are %+v, want a seal secret in a file and scratch in memory", got)
		}
	})
}

// One person restores a release's cluster as a new one, from a backup and the only file of an escrow.
func TestReleasedSoleEscrowStartsANewCluster(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("solo.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		l := lostCluster{t, r, release{t, r.unpack("solo.tar.gz")}, "solo"}
		named := []string{"--escrow", l.path("setup/alice.escrow"), "--with", "alice"}
		p := l.restoreAsNewCluster("solo.backup", dkekFiles{named, append(named[1:], "--identity", l.path("alice.key"))})
		key, err := p.Client().KeyShow(t.Context(), api.KeyQuery{Key: "imported"})
		if err != nil || len(key.Versions) != 2 {
			t.Errorf("got %+v and error %v, want two versions", key, err)
		}
	})
}

// Release 0.8.0 wrote this backup of the upgraded cluster of 0.2.0. The file is labelled as command version 6, but its
// state is that of version 10, and has every key.
func TestReleasedRelabelledBackupOpensAsVersion10(t *testing.T) {
	t.Parallel()
	content := release{t, filepath.Join(releasedDir, "9a7fe07")}.file("files/relabelled.backup")
	header, err := fsm.ReadSnapshotHeader(bytes.NewReader(content[bytes.Index(content, []byte("KCSTATE\n")):]))
	if err != nil || header.Version != 6 {
		t.Fatalf("the file is labelled as version %d, want 6: %v", header.Version, err)
	}
	whole, err := fsm.ReadBackup(bytes.NewReader(content))
	must(t, err)
	state := whole.Machine.State()
	if version := state.CommandVersion(); version != 10 {
		t.Errorf("the backup opens as version %d, want 10", version)
	}
	for _, want := range newExistingKeys(release{t, filepath.Join(releasedDir, "62f5b3d")}, "").keys {
		if want.Versions[0].State == api.VersionPending {
			continue // it was destroyed before the backup was made
		}
		key, found := state.Key(want.Name)
		if !found || key.Newest != uint64(len(want.Versions)) {
			t.Fatalf("%s is %+v, and was %+v", want.Name, key, want)
		}
		for v := range state.Versions(key.ID) {
			if !bytes.Equal(v.Material.Public, want.Versions[v.N-1].Public) {
				t.Errorf("%s@%d has another public key", want.Name, v.N)
			}
		}
	}
}
