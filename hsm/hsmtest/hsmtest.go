// Package hsmtest provides the conformance suite that every driver must pass, and a device that injects
// faults. It is for authors of drivers, and for tests of code that uses a device. Its API is stable.
//
// A driver's test calls [Run] with a function that opens a device. Code that uses devices is
// tested with [Fault], which makes chosen calls fail: without being done, after being done, by
// hanging, or by being slow.
//
// Guaranteed: a device that passes behaves as the comments of hsm.Device say. Go's standard library
// accepts its signatures, decryptions and agreements, and package keyblob can open its blobs under the
// DKEK (device key encryption key). Not guaranteed: durability after a power cut, which a driver tests
// itself.
//
//	func TestConformance(t *testing.T) {
//		hsmtest.Run(t, hsmtest.Suite{Open: func(t *testing.T) hsmtest.Fixture {
//			return hsmtest.Fixture{Device: soft.NewMemory(soft.Options{})}
//		}})
//	}
package hsmtest
