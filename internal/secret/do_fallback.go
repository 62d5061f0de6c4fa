//go:build !goexperiment.runtimesecret

package secret

// Do calls f, a function that handles secrets. In a build with GOEXPERIMENT=runtimesecret, Do also
// wipes the temporary storage that f used. In this build the experiment is off, so nothing is wiped.
func Do(f func()) { f() }

// WipesTemporaries reports whether [Do] wipes the registers, stack and heap memory that its
// argument used. It returns false in this build.
func WipesTemporaries() bool { return false }
