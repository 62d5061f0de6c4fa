//go:build !(pkcs11 && linux)

package hsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The column for tokens is measured only with the tag pkcs11.
func TestDevicesTable(t *testing.T) {
	testtier.Long(t)
	checkDevicesTable(t)
}
