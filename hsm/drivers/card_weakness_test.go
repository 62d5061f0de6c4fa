//go:build pkcs11

package drivers

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

func TestAnUntriedCardDoesNotLookSafe(t *testing.T) {
	for result, want := range map[enrol.Export]string{
		enrol.ExportNotTried: hsm.WeaknessUnknown + "not tried",
		enrol.ExportPossible: "the PIN alone", enrol.ExportRefused: "",
	} {
		got := enrolment{record: enrol.Record{PINExport: result}}.cardWeakness("4.0")
		if !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: weakness %q, want %q", result, got, want)
		}
	}
}
