package wire

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// ChooseImportDevice returns the device that should import a wrapped key, and the names of the nodes whose devices can then hold
// the key. An import wraps it again, in the format that most devices read. Both are zero if no device can import it.
func ChooseImportDevice(devices []api.Device, keyType, blobKind string) (best api.Device, homes []string) {
	reads := func(d api.Device, kind string) bool {
		return slices.Contains(d.Types, keyType) && slices.Contains(d.BlobKinds, kind)
	}
	for _, importer := range devices {
		for _, kind := range importer.BlobKinds {
			var names []string
			for _, d := range devices {
				if reads(d, kind) {
					names = append(names, d.Name)
				}
			}
			faster := devicekind.Named(importer.Kind).Software && !devicekind.Named(best.Kind).Software
			preferred := len(names) == len(homes) && !importer.Silent && (best.Silent || faster)
			if reads(importer, blobKind) && (len(names) > len(homes) || preferred) {
				best, homes = importer, names
			}
		}
	}
	return best, homes
}
