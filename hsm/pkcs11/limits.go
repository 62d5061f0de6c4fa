//go:build pkcs11

package pkcs11

import "time"

// These are the driver's limits. Sizes are in bytes. The host is the program that uses the driver, and a slot is
// the number by which it refers to an object. The helper is the child process that runs the vendor's module.
const (
	lastHostSlot      = MaxSlots        // the host's keys occupy slots 1 to lastHostSlot
	firstForeignSlot  = 1 << 20         // the objects of other programs are numbered from here
	maxSessions       = 64              // pooled sessions per helper, besides the one that maintains the login
	helperProcs       = 16              // the helper's GOMAXPROCS, to allow concurrent calls into the module
	maxSeal           = 256 << 10       // size of an AES-GCM plaintext, and of its additional data
	maxCMAC           = 256 << 10       // size of a CMAC or HMAC message
	maxBlockwiseInput = 2048            // replaces maxSeal or maxCMAC if the mode is computed from single AES blocks
	maxLabel          = 32              // size of a token's label
	maxShares         = 255             // shares per DKEK
	maxTries          = 10              // largest valid hsm.InitOptions.Tries
	maxPIN            = 1024            // size of a PIN; also applies if the token reports no maximum
	randomChunkSize   = 1024            // bytes requested per C_GenerateRandom call
	maxCalls          = 1024            // concurrent calls per Device
	maxVerifiedBlobs  = 4096            // entries in a YubiHSM's cache of verified wrapped keys
	listTimeoutFactor = 5               // multiplies Options.Timeout for listing or inspecting the keys
	closeTimeout      = 2 * time.Second // how long Close waits for the logout
)
