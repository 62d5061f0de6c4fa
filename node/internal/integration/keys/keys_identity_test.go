package keys_test

import (
	"encoding/hex"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keyidentity"
)

func TestAnImportedKeyRetainsItsIDAndLabel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		ctx, m := t.Context(), f.Leader()
		remote := clustertest.Dial(f.Cluster, f.Operators[0], m)
		for name, id := range map[string]string{"web": "CAFE", "gone": "dead"} {
			f.Create(m, name, hsm.AES128)
			clustertest.Must(t, clustertest.ErrOf(m.Client().KeyLabels(ctx, api.KeyLabelsRequest{Key: name, Labels: map[string]string{keylabel.PKCS11ID: id}})))
		}
		f.Destroy(m, "gone")

		const umlauts = "Schlüssel Müller"
		for _, test := range []struct {
			name, id, label, explicitID string
			stored, exported            string // ID|LABEL
			warning                     string
		}{
			{name: "first", id: "00ab", label: umlauts, stored: "00ab|" + umlauts, exported: "00ab|" + umlauts},
			{name: "same-id", id: "00ab", label: "a=b", stored: "|a=b", exported: "|a=b", warning: "used by key first"},
			{name: "same-label", id: "02", label: umlauts, stored: "02|", warning: "used by key first"},
			{name: "upper-case", id: "cafe", stored: "|", warning: "used by key web"},
			{name: "a-name", id: "03", label: "web", stored: "03|", warning: "used by key web"},
			{name: "a-version", id: "04", label: "web@1", stored: "04|", warning: "reserved"},
			{name: "default-id", id: hex.EncodeToString([]byte("web@2")), stored: "|", warning: "reserved"},
			{name: "long", id: strings.Repeat("ab", 129), stored: "|", warning: "too long"},
			{name: "heir", id: "dead", label: "gone", stored: "dead|gone"},
			{name: "own", id: "05", label: "own", stored: "05|", exported: "05|own"},
			{name: "plain", label: "elsewhere@1", stored: "|", exported: "|plain@1"},
			{name: "explicit", id: "06", label: "later", explicitID: "07", stored: "07|later"},
			{name: "later", id: "08", label: "L", stored: "08|later@1", warning: `"later" is already used by key explicit`},
			{name: "owner", label: "bare", stored: "|bare"},
			{name: "bare", stored: "|", warning: "matches both key owner and key bare"},
		} {
			file, _ := f.KeyOfExistingCard(hsm.AES128)
			id, _ := hex.DecodeString(test.id)
			blob := clustertest.BlobOf(t, file)
			file, err := keyfile.Write(keyfile.Key{Blob: blob, Type: hsm.AES128, ID: id, Label: test.label}, nil)
			clustertest.Must(t, err)
			request := api.KeyImportRequest{Name: test.name, File: file}
			if test.explicitID != "" {
				request.Labels = map[string]string{keylabel.PKCS11ID: test.explicitID}
			}
			key, err := remote.KeyImport(ctx, request)
			clustertest.Must(t, err)
			if got := key.Labels[keylabel.PKCS11ID] + "|" + key.Labels[keylabel.PKCS11Label]; got != test.stored {
				t.Errorf("%s has %q, want %q", test.name, got, test.stored)
			}
			warnings := keyidentity.Warnings(ctx, remote.KeyList, key, keylabel.IdentityAttributes(test.name, id, test.label))
			if (warnings == nil) != (test.warning == "") || !strings.Contains(fmt.Sprint(warnings), test.warning) {
				t.Errorf("%s: warnings %q, want %q", test.name, warnings, test.warning)
			}
			if test.exported == "" {
				continue
			}
			ceremony := f.OpenExport(m, test.name)
			f.Approve(ceremony, 1)
			file, err = m.Client().ExportKey(ctx, ceremony.String())
			clustertest.Must(t, err)
			exported, err := keyfile.Read(file)
			clustertest.Must(t, err)
			if got := fmt.Sprintf("%x|%s", exported.ID, exported.Label); got != test.exported {
				t.Errorf("%s is exported with %q, want %q", test.name, got, test.exported)
			}
		}
	})
}
