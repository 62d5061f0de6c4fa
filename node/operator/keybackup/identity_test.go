package keybackup_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

func TestAnIDOrLabelInUseStaysWithItsOwner(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		keys := []struct{ name, id, label, wantID, wantLabel string }{
			{"a", "01", "Schlüssel Müller", "", "Schlüssel Müller"},
			{"b", "02", "owner", "02", ""},
			{"c", "03", "shared", "03", "shared"},
			{"d", "04", "shared", "04", "shared"},
		}
		for _, k := range keys {
			labels := map[string]string{"pkcs11.id": k.id, "pkcs11.label": k.label}
			clustertest.Must(t, clustertest.ErrOf(r.source.Leader().Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: k.name, Labels: labels})))
		}
		r.backup = clustertest.Backup(t, r.source)
		owner := node.KeySpec{Name: "owner", Type: hsm.AES256, Labels: map[string]string{"pkcs11.id": "01"}}
		_, err := r.Leader().CreateKey(t.Context(), owner)
		clustertest.Must(t, err)

		report, err := r.run(r.call, keybackup.Options{})
		if err != nil || strings.Count(fmt.Sprint(report.Notes), "is already used by key owner") != 2 {
			t.Fatal(report, err)
		}
		for _, k := range keys {
			key, _ := r.Leader().View().Key(k.name)
			if key.Labels[0].Value != k.wantID || key.Labels[1].Value != k.wantLabel {
				t.Errorf("%s has the labels %q", k.name, key.Labels)
			}
		}
	})
}
