package drivers

import (
	"context"
	"errors"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
)

// A driver handles one kind of device. In both functions, rest is the part of the URI after the scheme.
type driver struct {
	// check returns the parameters of a URI if it is well formed. It opens no device and reads no file.
	check func(rest string) (map[string]string, error)
	// open opens the device. seal is the key that encrypts the host program's secrets on disk, or nil.
	open func(ctx context.Context, rest string, seal *hsm.Secret, mode openMode) (hsm.Token, error)
}

// driversByScheme maps URI schemes to drivers. Each scheme also needs an entry in internal/devicekind.
var driversByScheme = map[string]driver{
	"soft":          {checkSoft, openSoft},
	"smartcard-hsm": {checkSmartcard, openSmartcard},
	"pkcs11":        {checkPKCS11, openPKCS11},
}

// errScheme is the error for a URI that names no driver.
var errScheme = errors.New("a device URI must begin with soft:, smartcard-hsm: or pkcs11: before its path")

// lookupDriver returns the driver that a URI names, and the part after the scheme.
func lookupDriver(uri string) (driver, string, error) {
	scheme, rest, found := strings.Cut(uri, ":")
	d, known := driversByScheme[scheme]
	if !found || !known {
		return driver{}, "", errScheme
	}
	return d, rest, nil
}
