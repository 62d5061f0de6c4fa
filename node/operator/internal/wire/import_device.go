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
		for _, outputKind := range importer.BlobKinds {
			var names []string // the nodes that would be eligible with this importer and format
			for _, d := range devices {
				if supports(d, outputKind) {
					names = append(names, d.Name)
				}
			}
			faster := devicekind.Named(importer.Kind).Software && !devicekind.Named(best.Kind).Software
			winsTie := !importer.Silent && (best.Silent || faster) // Silent: the node is not responding
			isBetter := len(names) > len(eligible) || (len(names) == len(eligible) && winsTie)
			if isBetter && supports(importer, blobKind) {
				best, eligible = importer, names
			}
		}
	}
	return best, eligible
}
