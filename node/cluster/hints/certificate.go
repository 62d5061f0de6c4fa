package hints

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
)

// MissingCertificate returns a warning if the newest version of a key is enabled and has no certificate,
// although an older enabled version has one. Otherwise it returns "".
func MissingCertificate(key api.Key) string {
	for _, v := range slices.Backward(key.Versions) {
		enabled, certified := v.State == api.VersionEnabled, v.Certificate != nil
		if v.Number == key.Newest && (certified || !enabled) {
			break
		}
		if enabled && certified {
			return fmt.Sprintf("%s@%d has no certificate, and the certificate of %[1]s@%[3]d does not match the new "+
				"version: %s", key.Name, key.Newest, v.Number, For(cause.CertificateMissing, key.Name))
		}
	}
	return ""
}
