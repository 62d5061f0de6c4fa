//go:build goexperiment.runtimesecret

package secret

import "runtime/secret"

// Do runs f so that the stack, registers and heap memory that it used are wiped
// when it is done. Built without GOEXPERIMENT=runtimesecret, it only calls f.
func Do(f func()) { secret.Do(f) }

// WipesTemporaries reports whether Do wipes.
func WipesTemporaries() (wipes bool) {
	Do(func() { wipes = secret.Enabled() }) // which is true only inside of Do, and where the runtime supports it
	return wipes
}
