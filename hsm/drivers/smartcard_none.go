//go:build !pkcs11

package drivers

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
)

func openSmartcard(context.Context, string, *hsm.Secret, openMode) (hsm.Token, error) {
	return hsm.Token{}, ErrNoHardware
}

// Readers lists this machine's card readers. Without the build tag pkcs11, it returns [ErrNoHardware].
func Readers(context.Context) ([]pcsc.Reader, error) { return nil, ErrNoHardware }

func checkSmartcard(string) (map[string]string, error) { return nil, ErrNoHardware }
