//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
	"time"

	"github.com/ebfe/scard"

	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// This file runs in the helper, the child process that makes the PC/SC calls. It reads a card's serial
// without disturbing other programs. The main hazard is the SELECT command, which normally precedes
// the read: it chooses the card's application and cancels any login.

// sharedUseTimeout is how long to wait for another program to close its shared connection to a card.
// Another node that is searching for its own card needs only a fraction of this time.
const sharedUseTimeout = 500 * time.Millisecond

// querySerial handles requestSerial. It connects in shared mode, so that other programs can connect at
// the same time. It does not query a card that another program is already using.
func (s *service) querySerial(reader string) []byte {
	pcscCtx, err := scard.EstablishContext()
	if err != nil {
		return errorResponse(err)
	}
	defer pcscCtx.Release()
	card, state, err := connectWhenFree(pcscCtx, reader, scard.ShareShared)
	if err != nil {
		return errorResponse(err)
	}
	defer card.Disconnect(scard.LeaveCard)
	err = state.identifyShared(card)
	switch err {
	case nil:
		return jsonResponse(state)
	case scard.ErrResetCard:
		err = scard.ErrSharingViolation // another program has connected, and has reset the card
	}
	return errorResponse(err)
}

// identifyShared is like identify, for a card to which other programs may connect. It sends a SELECT only
// if the card cannot be identified as a SmartCard-HSM without one. A transaction blocks other programs
// meanwhile. Otherwise one of them could log in just before the SELECT and lose its login.
func (state *readerState) identifyShared(card *scard.Card) error {
	if err := card.BeginTransaction(); err != nil {
		return err
	}
	defer card.EndTransaction(scard.LeaveCard)
	if isHSMATR(state.ATR) { // the card's answer to reset (ATR) is that of a SmartCard-HSM
		err := state.identify(noSelectCard{directCard{card}})
		if err == nil && state.Serial != "" {
			return nil
		}
	}
	return state.identify(directCard{card})
}

// connectWhenFree connects to the card in reader once no other program uses it. It returns
// scard.ErrSharingViolation at once if a program has exclusive access, and after sharedUseTimeout if the
// card remains in shared use.
func connectWhenFree(pcscCtx *scard.Context, reader string, mode scard.ShareMode) (*scard.Card, readerState, error) {
	for start := time.Now(); time.Since(start) < sharedUseTimeout; time.Sleep(retryDelay) {
		states, err := readStates(pcscCtx, reader)
		switch {
		case err != nil:
			return nil, readerState{}, err
		case states[0].Exclusive:
			return nil, readerState{}, scard.ErrSharingViolation
		case states[0].Shared:
			continue
		}
		card, err := pcscCtx.Connect(reader, mode, scard.ProtocolT0|scard.ProtocolT1)
		if err == scard.ErrSharingViolation {
			continue // another program connected first
		}
		if err != nil {
			return nil, readerState{}, err
		}
		if status, err := card.Status(); err == nil {
			states[0].ATR = status.Atr // an unpowered card had no ATR before the connection
		}
		return card, states[0], nil
	}
	return nil, readerState{}, scard.ErrSharingViolation
}

// identify reads the card's serial into state.Serial. It returns only PC/SC errors. Any other failure is taken
// to mean that the card is not a SmartCard-HSM, and is recorded in state.Foreign.
func (state *readerState) identify(card smartcard.Card) error {
	serial, err := smartcard.Serial(context.Background(), card)
	var pcscErr scard.Error
	if errors.As(err, &pcscErr) {
		return pcscErr
	}
	state.Serial, state.Foreign = serial, ""
	if err != nil {
		state.Foreign = err.Error()
	}
	return nil
}

// noSelectCard wraps a card whose application is assumed to be selected already. It suppresses SELECT
// commands, which would end the login of a program that has connected in the meantime.
type noSelectCard struct{ directCard }

func (s noSelectCard) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	if len(command) > 1 && command[1] == insSelect {
		return []byte{0x90, 0}, nil // the status word for success
	}
	return s.directCard.Transmit(ctx, command)
}
