// Package shareproof defines the proof that a sharing of the DKEK works. Nodes store such proofs, and the operators'
// programs verify them for a restore. Start with [Record]. Its API may change in any release.
package shareproof

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Format is the version of the encoding of a Record.
const Format = 1

// A Record is a sharing together with the signed statements that prove it. It includes the
// signers' public keys, so it can be verified again without the replicated state.
type Record struct {
	Format  int          `cbor:"1,keyasint"` // always Format
	Sharing []byte       `cbor:"2,keyasint"` // as encoded by dkek.Sharing.Encode
	KCV     dkek.KCV     `cbor:"3,keyasint"`
	Reports []fsm.Signed `cbor:"4,keyasint"` // each contains an fsm.ReportStatement
	// Keys are the public keys of the nodes that signed Reports and Acks. A holder can appear twice: it
	// acknowledges in the ceremony that deals the sharing, but may report in a later one, such as a
	// drill. It may have replaced its node key in between.
	Keys []Key        `cbor:"5,keyasint"`
	Acks []fsm.Signed `cbor:"6,keyasint"` // an fsm.AckStatement from every holder
}

// A Key is a public key of one node.
type Key struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	SPKI []byte      `cbor:"2,keyasint"` // SubjectPublicKeyInfo in DER
}

// Verify checks that every holder has signed an acknowledgement and a report, and that the reports
// prove the sharing, which it returns. It trusts p.Keys, which the caller must authenticate.
func (p *Record) Verify() (*dkek.Sharing, error) {
	if p.Format != Format {
		return nil, fmt.Errorf("node: proof: unsupported format %d: the file is damaged, or from a newer release",
			p.Format)
	}
	sharing, err := dkek.ParseSharing(p.Sharing)
	if err != nil {
		return nil, err
	}
	keysOf := func(id dkek.NodeID) (keys [][]byte) {
		for _, k := range p.Keys {
			if k.Node == id {
				keys = append(keys, k.SPKI)
			}
		}
		return keys
	}
	if err := fsm.VerifyAcks(sharing, p.Acks, keysOf); err != nil {
		return nil, err
	}
	return sharing, fsm.VerifyReports(sharing, p.KCV, p.Reports, keysOf)
}
