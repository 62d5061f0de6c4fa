package clustercmd

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// rekeyAdvice returns the advice to replace the DKEK, with the command, if the row dkek_access is bad.
func rekeyAdvice(status api.Status) []string {
	isExposed := func(row api.Protection) bool {
		return row.Name == api.ProtectionDKEKAccess && row.State == api.ProtectionBad
	}
	if !slices.ContainsFunc(status.Protections, isExposed) {
		return nil
	}
	text := "a former person or a lost device can still obtain the DKEK, so replace it: nodectl cluster change --rekey"
	if status.DKEK.Escrow == nil {
		return []string{text}
	}
	for _, name := range status.DKEK.Escrow.People {
		text += " " + words.ShellQuote(name+".person")
	}
	return []string{text}
}
