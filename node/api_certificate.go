package node

import (
	"context"
	"crypto/tls"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/certfile"
)

// certificatePollInterval is how often the node checks [Config.APICertificateFile] and its key file for changes.
const certificatePollInterval = 2 * time.Second

// loadCertificate loads the API certificate, if it is configured as files. If the certificate is unusable, the node
// runs without it, because access to keys is more important.
func (n *Node) loadCertificate() {
	if n.config.APICertificateFile != "" {
		n.certificate = certfile.Open(n.config.APICertificateFile, n.config.APICertificateKeyFile)
	}
}

// apiCertificate returns the configured API certificate as last loaded, or nil if there is none.
func (n *Node) apiCertificate() *tls.Certificate {
	if n.certificate != nil {
		return n.certificate.Current()
	}
	return n.config.APICertificate
}

// startCertificateReload starts a goroutine that reloads the API certificate when its files change, and logs each
// new warning about it.
func (n *Node) startCertificateReload() {
	if n.certificate == nil {
		return
	}
	lastWarning := ""
	n.local.StartChangeLoop(nil /* poll only */, certificatePollInterval, func(context.Context) {
		if reloaded := n.certificate.ReloadIfChanged(); reloaded {
			current := n.certificate.Current()
			n.local.Logger().Info("reloaded the API's TLS certificate",
				"file", n.config.APICertificateFile, "until", current.Leaf.NotAfter)
		}
		// A node that is still sealed (waiting for its secrets) has not opened the API port, so there is no server to
		// update. The Transit port needs no update, because it looks up the certificate at each handshake.
		if n.local.SealedErr() == nil {
			n.local.Server().SetAPICertificate(n.certificate.Current())
		}
		if warning := n.certificate.Warning(n.local.Now()); warning != lastWarning {
			lastWarning = warning
			if warning != "" {
				n.local.Logger().Warn("the API's TLS certificate needs attention", "trouble", warning)
			}
		}
	})
}
