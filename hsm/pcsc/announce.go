//go:build pkcs11

package pcsc

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"strings"
)

// A helper that has a card tells other processes of this machine its serial, which they cannot
// ask for. It does so by the name of an abstract socket, which ends with the helper. The name
// contains the reader's count of events, so that it does not count for the next card.

// announcementPrefix returns the beginning of the name for the card in a reader. A serial follows.
func announcementPrefix(reader string, events uint32) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%d", os.Getenv(socketVariable), reader, events))
	return fmt.Sprintf("@keycustodian-card-%x-", sum[:16])
}

// announce tells other processes the serial of a card until the result is closed. It returns nil where
// that is not possible.
func announce(reader string, events uint32, serial string) io.Closer {
	if runtime.GOOS != "linux" { // only Linux has abstract sockets
		return nil
	}
	conn, err := net.ListenPacket("unixgram", announcementPrefix(reader, events)+serial)
	if err != nil {
		return nil
	}
	return conn
}

// announcedSerial returns the serial of a card that a process of keycustodian has, else "".
func announcedSerial(reader string, events uint32) string {
	sockets, err := os.ReadFile("/proc/self/net/unix")
	if err != nil {
		return ""
	}
	_, serial, _ := strings.Cut(string(sockets), " "+announcementPrefix(reader, events))
	serial, _, _ = strings.Cut(serial, "\n")
	return serial
}
