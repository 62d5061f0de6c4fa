package wire

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// ChooseImportDevice returns the device that should import a wrapped key, and the names of the nodes whose devices can then hold
// the key. An import wraps it again, in the format that most devices read. Both are zero if no device can import it.
func ChooseImportDevice(devices []api.Device, keyType, blobKind string) (best api.Device, eligible []string) {
	supports := func(d api.Device, kind string) bool {
		return slices.Contains(d.Types, keyType) && slices.Contains(d.BlobKinds, kind)
	}
	for _, importer := range devices {
		for _, kind := range importer.BlobKinds {
			var names []string
			for _, d := range devices {
				if supports(d, kind) {
					names = append(names, d.Name)
				}
			}
			faster := devicekind.Named(importer.Kind).Software && !devicekind.Named(best.Kind).Software
			preferred := len(names) == len(eligible) && !importer.Silent && (best.Silent || faster)
			if supports(importer, blobKind) && (len(names) > len(eligible) || preferred) {
				best, eligible = importer, names
			}
		}
	}
	return best, eligible
}
