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
		err := CheckBeforeRetirement(t.Context(), row.dir, d, row.loadKeys)
		if (err == nil) != (row.want == "") || (err != nil && !strings.Contains(err.Error(), row.want)) {
			t.Errorf("%s: got %v, want %q", name, err, row.want)
		}
		d.FormerDevices = []api.FormerDevice{{KCV: d.KCV, Lost: "stolen"}}
		if err := CheckBeforeRetirement(t.Context(), row.dir, d, row.loadKeys); err != nil {
			t.Errorf("%s: the replacement of a stolen DKEK is delayed: %v", name, err)
		}
	}
}

func TestRetirementSparesTheEscrowThatOffsiteBackupsNeed(t *testing.T) {
	for _, needed := range []bool{false, true} {
		st := api.Status{DKEK: api.DKEK{Rekey: &api.Rekey{Step: api.RekeyRetire}}, Offsite: &api.Offsite{MayNeedFormerDKEK: needed}}
		advice := strings.Join(RetirementAdvice(t.TempDir(), st.DKEK, st.Offsite), "\n")
		if strings.Contains(advice, "under the new DKEK, destroy") != needed || strings.Contains(advice, "then destroy") == needed {
			t.Errorf("needed is %v, but the advice is %q", needed, advice)
		}
	}
}

func TestRetirementSparesTheEscrowOfARetainedBackup(t *testing.T) {
	offsite := &api.Offsite{MayNeedFormerDKEK: true, Fetchers: []api.OffsiteFetcher{{Name: "a"}, {Name: "vault", HasMissingKeys: true}}}
	st := api.Status{DKEK: api.DKEK{Rekey: &api.Rekey{Step: api.RekeyRetire}}, Offsite: offsite}
	text := strings.Join(RetirementAdvice(t.TempDir(), st.DKEK, offsite), "\n")
	if !strings.Contains(text, "the fetcher vault") || strings.Contains(text, "destroy") {
		t.Errorf("got %q", text)
	}
}
