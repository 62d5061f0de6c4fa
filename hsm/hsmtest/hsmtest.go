// Package hsmtest provides the conformance suite that every driver must pass, and a device that injects
// faults. It is for authors of drivers, and for tests of code that uses a device. Its API is stable.
//
// A driver's test calls [Run] with a function that opens a device. To test code that uses a device, wrap
// the device with [Fault], which makes selected calls fail before or after they take effect, hang, or run slowly.
//
// The suite checks that a device behaves as [hsm.Device] documents. It verifies signatures, decryptions
// and key agreements in software, and checks that package keyblob can unwrap the device's wrapped keys
// (blobs) with the DKEK (device key encryption key). It does not check durability after a power failure,
// which each driver must test itself.
//
//	func TestConformance(t *testing.T) {
//		hsmtest.Run(t, hsmtest.Suite{Open: func(t *testing.T) hsmtest.Fixture {
//			return hsmtest.Fixture{Device: soft.NewMemory(soft.Options{})}
//		}})
//	}
package hsmtest
