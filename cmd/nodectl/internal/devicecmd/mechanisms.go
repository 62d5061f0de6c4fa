package devicecmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// keyMechanisms lists the operations that a device supports for one key type.
type keyMechanisms struct {
	Type    string   `json:"type"`
	Legacy  bool     `json:"legacy"` // whether the type requires the legacy permission
	Sign    []string `json:"sign"`
	Decrypt []string `json:"decrypt"`
	Derive  []string `json:"derive"`
	Seal    int      `json:"seal"` // the maximum input for AES-GCM in bytes, or 0 if unsupported
	MAC     int      `json:"mac"`  // the maximum input for CMAC or HMAC in bytes, or 0 if unsupported
}

// listMechanisms returns an entry for each key type in caps. No slice is nil, so that JSON has [] instead of null.
func listMechanisms(caps hsm.Capabilities) []keyMechanisms {
	list := []keyMechanisms{}
	for _, t := range caps.Types {
		m := keyMechanisms{Type: string(t), Legacy: t.Legacy(),
			Sign: []string{}, Decrypt: []string{}, Derive: []string{}}
		switch t.Family() {
		case hsm.FamilyRSA:
			m.Sign = []string{string(hsm.PKCS1v15), string(hsm.PSS)}
			m.Decrypt = []string{string(hsm.PKCS1v15), string(hsm.OAEP)}
		case hsm.FamilyEC:
			m.Sign, m.Derive = []string{string(hsm.ECDSA)}, []string{"ecdh"}
		case hsm.FamilyEd25519:
			m.Sign = []string{string(hsm.EdDSA)}
		case hsm.FamilyMLDSA:
			m.Sign = []string{string(hsm.MLDSA)}
		case hsm.FamilyHMAC:
			m.MAC = caps.MaxCMAC
		case hsm.FamilyAES:
			m.Seal, m.MAC = caps.MaxSeal, caps.MaxCMAC
		}
		list = append(list, m)
	}
	return list
}

func (m keyMechanisms) printRow(w io.Writer) {
	name := m.Type
	if m.Legacy {
		name += " (legacy)"
	}
	symmetric := ""
	if m.Seal > 0 {
		symmetric = fmt.Sprintf("gcm up to %d bytes, cmac up to %d", m.Seal, m.MAC)
	} else if m.MAC > 0 {
		symmetric = fmt.Sprintf("hmac up to %d bytes", m.MAC)
	}
	cli.Row(w, name, strings.Join(m.Sign, " "), strings.Join(m.Decrypt, " "), strings.Join(m.Derive, " "), symmetric)
}

func deviceMechanisms(a *cli.App) *cobra.Command {
	var local *Local
	c := &cobra.Command{
		Use: "mechanisms --device URI", Short: "list a device's supported key types and operations", Args: cobra.NoArgs,
		Long: `Lists the key types that the device can generate and restore from a backup, and the
operations that it supports for each. For a SmartCard-HSM, these are the types that
nodectl device enroll detected.`,
		Example: "  nodectl device mechanisms --device smartcard-hsm:serial=DENK0100000",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			token, err := local.Open(ctx)
			if err != nil {
				return err
			}
			defer token.Close()
			list := listMechanisms(token.Capabilities())
			switch {
			case !token.Capabilities().Wraps(): // the device cannot export wrapped keys, so it may not generate any
				info, _ := token.Info(ctx) // needed only for the advice
				a.Infof("%v%s", hsm.ErrWrapsNothing, devicekind.CardAdvice(info.Model))
			case len(list) == 0:
				a.Infof("the device cannot generate keys until it is enrolled: run nodectl device enroll")
			}
			return a.PrintResult(list, func(w io.Writer) {
				cli.Header(w, "TYPE", "SIGN", "DECRYPT", "DERIVE", "SYMMETRIC")
				for _, m := range list {
					m.printRow(w)
				}
			})
		},
	}
	local = addLocalFlags(a, c)
	return c
}
