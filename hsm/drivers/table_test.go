package drivers

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

func TestEveryDriverHasItsTraits(t *testing.T) {
	schemes := slices.Sorted(maps.Keys(driversByScheme))
	if !slices.Equal(schemes, devicekind.Names()) {
		t.Errorf("the drivers are %v, internal/devicekind has %v", schemes, devicekind.Names())
	}
	for _, scheme := range schemes {
		if !strings.Contains(errScheme.Error(), " "+scheme+":") {
			t.Errorf("errScheme does not name %s", scheme)
		}
	}
	if !devicekind.Named(soft.Kind).Software || !devicekind.Named(pkcs11.Kind).Module {
		t.Error("a driver reports another kind than its scheme")
	}
}

func TestCheckRejectsMalformedSoftURIs(t *testing.T) {
	for _, uri := range []string{"soft:", "soft:/x?memory", "soft:?memory=yes", "soft:?memory&seal-source=file:/x"} {
		if Check(uri) == nil {
			t.Errorf("%s was accepted", uri)
		}
	}
}
