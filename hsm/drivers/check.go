package drivers

import (
	"errors"
	"fmt"
	"strings"
)

// errScheme is the error for a URI that names no driver.
var errScheme = errors.New("a device URI begins with soft:, with smartcard-hsm: or with pkcs11: in front of its path")

// Check returns an error if a URI is malformed, or needs a driver that this binary lacks. It opens
// no device and reads no file.
func Check(uri string) error {
	scheme, rest, found := strings.Cut(uri, ":")
	var values map[string]string
	var err error
	switch {
	case found && scheme == "soft":
		_, values, _, err = parseSoft(rest)
	case found && scheme == "smartcard-hsm":
		values, err = checkSmartcard(rest)
	case found && scheme == "pkcs11":
		values, err = checkPKCS11(rest)
	default:
		err = errScheme
	}
	for _, name := range []string{"pin-source", "so-pin-source", "seal-source"} {
		if err == nil {
			_, err = optionalSource(values[name], name)
		}
	}
	if err != nil {
		return fmt.Errorf("drivers: %w", err)
	}
	return nil
}
