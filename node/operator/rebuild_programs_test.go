package operator_test

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// storedByPrograms describes the values by which programs recognise key versions. The KMS plugin stores a version's
// creation time, and the Transit API enables only the versions that have its mark.
func (s *lostSite) storedByPrograms() (text string) {
	for key, err := range s.as(0).Client().Keys(s.T.Context(), api.KeyListQuery{}) {
		must(s.T, err)
		for _, v := range key.Versions {
			text += fmt.Sprintln(key.Name, key.CreatedAt, v.Number, v.CreatedAt, v.Mark)
		}
	}
	return text
}

func TestRebuildsPreserveWhatProgramsStore(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		_, err := s.as(0).Client().KeyDisableMarked(t.Context(), api.KeyMarkRequest{Key: "app/data@2", Mark: "minimum"})
		must(t, err)
		want := s.storedByPrograms()
		for range 2 {
			s.setup.From.Backup = s.backUp()
			s.loseNodes()
			s.rebuild(s.once)
			if got := s.storedByPrograms(); got != want {
				t.Fatalf("after a rebuild:\n%swant:\n%s", got, want)
			}
		}
	})
}
