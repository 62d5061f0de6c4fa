package operator_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

func TestDryRunAfterARebuildWritesNothing(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		bob := s.people[1]
		old, err := os.ReadFile(filepath.Join(bob.folder, "cluster.json"))
		must(t, err)
		s.loseNodes()
		s.rebuild(s.once)

		bob.folder = t.TempDir() // another machine, which has only the lost cluster's file
		path := filepath.Join(bob.folder, "cluster.json")
		must(t, os.WriteFile(path, old, 0o600))
		s.setup.NoWait = true
		_, err = s.as(1).PlanSetup(trust.WithDryRun(t.Context()), s.setup)
		must(t, err)
		files, _ := os.ReadDir(bob.folder)
		if now, _ := os.ReadFile(path); string(now) != string(old) || len(files) != 1 {
			t.Errorf("the dry run changed the cluster file or its directory: %v", files)
		}
	})
}
