package soft_test

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
)

// keyTypes returns either the types whose keys take seconds to make, or all others.
func keyTypes(slow bool) []hsm.KeyType {
	return slices.DeleteFunc(hsm.KeyTypes(), func(t hsm.KeyType) bool { return (t.Family() == hsm.FamilyRSA && t.Bits() > 2048) != slow })
}

// quick leaves out RSA, which the suites in files cover.
func quick() []hsm.KeyType {
	return slices.DeleteFunc(hsm.KeyTypes(), func(t hsm.KeyType) bool { return t.Family() == hsm.FamilyRSA })
}

func TestConformanceInMemory(t *testing.T) {
	t.Parallel()
	hsmtest.Run(t, hsmtest.Suite{
		SpendSOTries: true,
		Types:        quick(),
		Open: func(t *testing.T) hsmtest.Fixture {
			device := soft.NewMemory(soft.Options{Slots: 12})
			t.Cleanup(func() { device.Close() })
			return hsmtest.Fixture{Device: device}
		},
	})
}

func TestConformanceInFile(t *testing.T) {
	t.Parallel()
	types := keyTypes(false)
	if testing.Short() {
		types = quick()
	}
	hsmtest.Run(t, suiteInFile(types))
}

func TestConformanceWithLargeKeys(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("takes seconds")
	}
	t.Parallel()
	hsmtest.Run(t, suiteInFile(keyTypes(true)))
}

func suiteInFile(types []hsm.KeyType) hsmtest.Suite {
	return hsmtest.Suite{SpendSOTries: true, Types: types, Open: func(t *testing.T) hsmtest.Fixture {
		options := soft.Options{Path: filepath.Join(t.TempDir(), "device"), Seal: newSeal(), Bytes: 76 << 10}
		device := mustOpen(t, options)
		return hsmtest.Fixture{Device: device, Reopen: func(t *testing.T) hsm.Device {
			if err := device.Close(); err != nil {
				t.Fatal(err)
			}
			device = mustOpen(t, options)
			return device
		}}
	}}
}

func newSeal() *hsm.Secret {
	seal := make([]byte, 32)
	for i := range seal {
		seal[i] = byte(i)
	}
	return hsm.NewSecret(seal)
}

func mustOpen(t testing.TB, options soft.Options) *soft.Device {
	t.Helper()
	device, err := soft.Open(options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { device.Close() })
	return device
}
