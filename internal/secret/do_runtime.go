//go:build goexperiment.runtimesecret

package secret

import "runtime/secret"

// Do calls f, a function that handles secrets, and wipes the temporary storage that f used.
// Registers and stack are wiped before Do returns. Heap allocations are wiped once the garbage
// collector finds them unreachable.
//
// On platforms that runtime/secret does not support, and in builds without
// GOEXPERIMENT=runtimesecret, Do only calls f.
func Do(f func()) { secret.Do(f) }

// WipesTemporaries reports whether [Do] wipes temporary storage on this platform.
func WipesTemporaries() (wipes bool) {
	// Enabled returns true only inside Do, and only on a supported platform.
	Do(func() { wipes = secret.Enabled() })
	return wipes
}
