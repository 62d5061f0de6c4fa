package escrowfile

import (
	"context"
	"os"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestRetirementOpensTheCallersEscrowFile(t *testing.T) {
	const samples = "../../../dkek/escrow/testdata/"
	keyOf := func(name string) func(context.Context) ([]*age.X25519Identity, error) {
		return func(context.Context) ([]*age.X25519Identity, error) {
			text, err := os.ReadFile(samples + name + ".key")
			if err != nil {
				return nil, err
			}
			key, err := age.ParseX25519Identity(strings.TrimSpace(string(text)))
			return []*age.X25519Identity{key}, err
		}
	}
	files, _ := List(samples)
	f := files[0]
	damagedDir := t.TempDir()
	f.Ciphertexts[0][len(f.Ciphertexts[0])-1] ^= 1
	content, err := f.Encode()
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, damagedDir+"/damaged.escrow", content)
	other := map[string]string{"alice": "bob", "bob": "alice"}[f.PersonName]
	ceremony := fsm.CeremonyID(f.Ceremony).String()

	for name, row := range map[string]struct {
		dir, ceremony, want string
		loadKeys            func(context.Context) ([]*age.X25519Identity, error)
	}{
		"intact":            {samples, ceremony, "", keyOf("bob")},
		"no key":            {samples, ceremony, "key was not found", nil},
		"unreadable key":    {samples, ceremony, "no such file", keyOf("nobody")},
		"other escrow":      {samples, "00", "no readable file", keyOf("bob")},
		"other person's":    {damagedDir, ceremony, "encrypted to your escrow key", keyOf(other)},
		"undecryptable one": {damagedDir, ceremony, "damaged.escrow: ", keyOf(f.PersonName)},
	} {
		d := api.DKEK{KCV: f.KCV(), Rekey: &api.Rekey{Step: api.RekeyRetire}, Escrow: &api.Escrow{Ceremony: row.ceremony}}
		got := strings.Join(RetirementWarnings(t.Context(), row.dir, api.Status{DKEK: d}, row.loadKeys), "\n")
		if !strings.Contains(got, row.want) || (got == "") != (row.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, row.want)
		}
	}
}

func TestRetirementSparesTheEscrowThatOffsiteBackupsNeed(t *testing.T) {
	for _, needed := range []bool{false, true} {
		st := api.Status{DKEK: api.DKEK{Rekey: &api.Rekey{Step: api.RekeyRetire}}, Offsite: &api.Offsite{MayNeedFormerDKEK: needed}}
		if warnings := RetirementWarnings(t.Context(), t.TempDir(), st, nil); (warnings != nil) != needed {
			t.Errorf("needed is %v, but the warnings are %q", needed, warnings)
		}
		advice := strings.Join(RetirementAdvice(t.TempDir(), st.DKEK, st.Offsite), "\n")
		if strings.Contains(advice, "under the new DKEK, destroy") != needed || strings.Contains(advice, "then destroy") == needed {
			t.Errorf("needed is %v, but the advice is %q", needed, advice)
		}
	}
}

func TestRetirementSparesTheEscrowOfARetainedBackup(t *testing.T) {
	offsite := &api.Offsite{MayNeedFormerDKEK: true, Fetchers: []api.OffsiteFetcher{{Name: "a"}, {Name: "vault", HasMissingKeys: true}}}
	st := api.Status{DKEK: api.DKEK{Rekey: &api.Rekey{Step: api.RekeyRetire}}, Offsite: offsite}
	for _, texts := range [][]string{RetirementWarnings(t.Context(), t.TempDir(), st, nil), RetirementAdvice(t.TempDir(), st.DKEK, offsite)} {
		if text := strings.Join(texts, "\n"); !strings.Contains(text, "the fetcher vault") || strings.Contains(text, "destroy") {
			t.Errorf("got %q", text)
		}
	}
}
