package wire

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// ChooseImportDevice returns the device that should import a key wrapped in the format blobKind, and the names of the
// nodes whose devices could then hold the key. Both results are zero if no device can import it.
//
// An import wraps the key again, so the best importer is the one that can produce the most widely supported format.
// Ties go to a device whose node is responding, and then to a software device, which is faster.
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
