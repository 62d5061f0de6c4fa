package operator_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
)

func (s *lostSite) deleteTomorrow(key string) {
	s.deleteTogether(api.KeyDeleteRequest{Key: key, AfterSeconds: new(int64(24 * 60 * 60))})
}

func TestADestroyedKeyCannotReturnAsAPendingDeletion(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		key, _ := s.nodes[0].View().Key("app/data")
		version, _ := s.nodes[0].View().Version(key.ID, 1)
		s.destroy("app/data@1")
		s.setup.From.Backup = s.backUp()
		s.loseNodes()
		s.rebuild(s.until(keysStep - 1))
		request := api.KeyImportRequest{Name: "copy", File: version.Material.Blob, Type: string(key.Type)}
		_, err := s.as(0).Client().KeyImport(t.Context(), request)
		must(t, err)
		s.deleteTomorrow("copy")
		wantText(t, s.once(t.Context(), s.people[0]), `"copy" is pending deletion`)
	})
}

func TestARebuildIsRepeatedWithOtherKeysLeftOut(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.destroy("app/data@1")
		s.setup.From.Backup, s.setup.From.WithoutKeys = s.backUp(), []string{"app/data"}
		s.setup.Lifetime = 5 * time.Minute
		s.loseNodes()
		s.rebuild(s.until(keysStep - 1))
		wantText(t, s.once(t.Context(), s.people[0]), "deadline exceeded") // Bob does not approve the end
		if _, inherited := s.nodes[0].View().Key("app/data"); !inherited {
			t.Fatal("the first plan has not sent its records")
		}
		virtualtime.Sleep(s.setup.Lifetime)

		s.deleteTomorrow("app/own")
		s.setup.From.WithoutKeys = []string{"app/own"}
		s.rebuild(s.once)
		_, err := s.as(0).Client().KeyEncrypt(t.Context(), api.EncryptRequest{Key: "app/data", Plaintext: []byte{1}})
		must(t, err)
	})
}
