package e2e

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"net"
	"sync/atomic"
	"testing"

	"golang.org/x/crypto/acme"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// acmeClient obtains certificates from an ACME server. It solves dns-01 challenges with its own DNS server on loopback.
type acmeClient struct {
	t         *testing.T
	directory string
	resolver  string       // the address of the DNS server, which the ACME server must query
	record    atomic.Value // the string that the DNS server returns for every TXT query
}

func newACMEClient(t *testing.T, directory string) *acmeClient {
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	c := &acmeClient{t: t, directory: directory, resolver: conn.LocalAddr().String()}
	c.record.Store("")
	go c.serveDNS(conn)
	return c
}

// serveDNS responds to queries until conn is closed.
func (c *acmeClient) serveDNS(conn net.PacketConn) {
	buffer := make([]byte, 1500)
	for {
		n, sender, err := conn.ReadFrom(buffer)
		if err != nil {
			return
		}
		var query dnsmessage.Message
		if err := query.Unpack(buffer[:n]); err != nil || len(query.Questions) != 1 {
			continue
		}
		response := dnsmessage.Message{
			Header:    dnsmessage.Header{ID: query.ID, Response: true, Authoritative: true},
			Questions: query.Questions,
			Answers: []dnsmessage.Resource{{
				Header: dnsmessage.ResourceHeader{Name: query.Questions[0].Name, Class: dnsmessage.ClassINET},
				Body:   &dnsmessage.TXTResource{TXT: []string{c.record.Load().(string)}},
			}},
		}
		if packet, err := response.Pack(); err == nil {
			conn.WriteTo(packet, sender)
		}
	}
}

// obtainCertificate registers a new account, orders a certificate for the domain, and returns it as PEM.
func (c *acmeClient) obtainCertificate(domain string) []byte {
	t := c.t
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), proctest.SettleTime)
	defer cancel()
	accountKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	client := &acme.Client{Key: accountKey, DirectoryURL: c.directory}
	_, err = client.Register(ctx, &acme.Account{}, acme.AcceptTOS)
	must(t, err)
	order, err := client.AuthorizeOrder(ctx, acme.DomainIDs(domain))
	must(t, err)

	authorization, err := client.GetAuthorization(ctx, order.AuthzURLs[0])
	must(t, err)
	for _, challenge := range authorization.Challenges {
		if challenge.Type != "dns-01" {
			continue
		}
		record, err := client.DNS01ChallengeRecord(challenge.Token)
		must(t, err)
		c.record.Store(record)
		_, err = client.Accept(ctx, challenge)
		must(t, err)
	}
	_, err = client.WaitAuthorization(ctx, authorization.URI)
	must(t, err)

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{DNSNames: []string{domain}}, key)
	must(t, err)
	chain, _, err := client.CreateOrderCert(ctx, order.FinalizeURL, request, false)
	must(t, err)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: chain[0]})
}
