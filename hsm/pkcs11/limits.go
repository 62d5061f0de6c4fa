//go:build pkcs11

package pkcs11

import "time"

// Limits of the driver.
const (
	lastHostSlot      = MaxSlots
	firstForeignSlot  = 1 << 20   // first slot for keys of other programs
	maxSessions       = 64        // of one process, in addition to the anchor
	helperProcs       = 16        // concurrent calls into the module
	maxSeal           = 256 << 10 // bytes of plaintext, and of additional data
	maxCMAC           = 256 << 10
	maxBlockwiseInput = 2048 // bytes for either, if the token only does single blocks
	maxLabel          = 32   // bytes of a token's label
	maxShares         = 255
	maxTries          = 10
	maxPIN            = 1024 // bytes, also if the token does not say
	randomChunkSize   = 1024 // bytes of one C_GenerateRandom
	maxCalls          = 1024 // concurrent calls
	maxProven         = 4096 // blobs that are known to be good, of a YubiHSM
	closeTimeout      = 2 * time.Second
)
