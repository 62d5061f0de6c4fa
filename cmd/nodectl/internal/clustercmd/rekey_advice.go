package clustercmd

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// rekeyAdvice returns at most one line of advice on replacing the DKEK (device key encryption key). If the status
// shows that a removed person or a lost device can still obtain the DKEK, the line contains the command to run.
func rekeyAdvice(status api.Status) []string {
	// A protection is the node's assessment of one safeguard, here of who has access to the DKEK.
	isExposed := func(row api.Protection) bool {
		return row.Name == api.ProtectionDKEKAccess && row.State == api.ProtectionBad
	}
	const command = "nodectl cluster change --rekey"
	if !slices.ContainsFunc(status.Protections, isExposed) {
		return nil
	}

	text := "a person who was removed, or anyone with a lost device, can still obtain the DKEK, so replace it: " + command
	if status.DKEK.Escrow == nil {
		return []string{text}
	}
	// The new DKEK needs a new escrow, so add the file with the public keys of each current escrow holder.
	for _, name := range status.DKEK.Escrow.People {
		text += " " + words.ShellQuote(name+".person")
	}
	return []string{text}
}
