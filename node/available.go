package node

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/transport"
)

// Available returns an error if a node could not listen at Listen, APIListen, TransitListen or Socket.
// It needs no other field and creates nothing. [Open] would find this out only after it
// made a data folder and a device, which a failed first start should not leave behind.
func (c Config) Available() error {
	network := c.Network
	if network == nil {
		network = transport.TCP()
	}
	var bound []net.Listener
	defer func() {
		for _, l := range bound {
			l.Close()
		}
	}()
	for _, a := range []struct{ what, address string }{
		{"listen", c.Listen}, {"listen for the API", c.APIListen}, {"listen for Transit", c.TransitListen},
	} {
		if a.address == "" {
			continue
		}
		listener, err := network.Listen(a.address)
		if err != nil {
			return fmt.Errorf("node: %s on %s: %w", a.what, a.address, err)
		}
		bound = append(bound, listener)
	}
	if c.Socket == "" {
		return nil
	}
	if err := c.checkSocketAvailable(); err != nil {
		return &httpapi.SocketError{Path: c.Socket, Err: err}
	}
	return nil
}

func (c Config) checkSocketAvailable() error {
	if err := unixsocket.CheckPath(c.Socket); err != nil {
		return err
	}
	if _, err := unixsocket.IsStale(c.Socket); err != nil {
		return err
	}
	dir := filepath.Dir(c.Socket)
	if relative, err := filepath.Rel(c.Dir, dir); c.Dir != "" && err == nil && filepath.IsLocal(relative) {
		return nil // in the data folder, which Open makes
	}
	info, err := os.Stat(dir)
	if err == nil && !info.IsDir() {
		err = errors.New("its folder is a file")
	}
	return err
}
