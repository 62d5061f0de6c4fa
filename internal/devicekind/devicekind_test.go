package devicekind_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/devicekind"
)

func TestURIs(t *testing.T) {
	for uri, want := range map[string]struct {
		software bool
		path     string
	}{
		"soft:/a%20b/device?slots=3": {true, "/a%20b/device"},
		"soft:?memory":               {true, ""},
		"soft":                       {},
		"software:/device":           {},
		"pkcs11:serial=1?x=soft:/a":  {},
		"":                           {},
	} {
		if software, path := devicekind.OfURI(uri).Software, devicekind.EscapedPath(uri); software != want.software || path != want.path {
			t.Errorf("%q: software %v, path %q", uri, software, path)
		}
	}
}

// A node puts the DKEK together in its memory only if its device is software.
func TestUnknownKindIsHardware(t *testing.T) {
	for _, kind := range []string{"", "other"} {
		if traits := devicekind.Named(kind); traits != (devicekind.Traits{}) {
			t.Errorf("%q: %+v", kind, traits)
		}
	}
}
