// Package checksum detects changed bytes on HTTP/2 connections without TLS (docs/design/storage.md).
//
// It works below gRPC, like TLS, so it also covers what no checksum in a message could: lengths, headers and status
// codes. No damaged byte reaches the reader. The connection fails instead, and its users recover as from any broken
// connection. The checksums are no protection against an attacker.
package checksum

import (
	"io"
	"net"
)

// The client starts with an offer, which is valid HTTP/2: the preface, and a SETTINGS frame with an unassigned setting.
// A server that knows the setting answers with acceptance, and both ends then start HTTP/2 again within records. Any
// other server ignores the setting, and the connection stays plain. The offer has the setting twice, so that a changed
// byte cannot turn the checksums off.
const (
	preface        = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	settingsHeader = "\x00\x00\x0c\x04\x00\x00\x00\x00\x00"
	firstSetting   = "\xfc\xa1crc1"
	secondSetting  = "\xfc\xa2crc1"
	offer          = preface + settingsHeader + firstSetting + secondSetting
	acceptance     = "cairn-crc" // as long as the header of the frame that other servers send first
)

// Client offers checksums on a new connection, and returns the connection for an HTTP/2 client. onDamage is called if
// the connection later receives damaged data. The caller limits the time, and closes raw after an error.
func Client(raw net.Conn, onDamage func(from net.Addr)) (net.Conn, error) {
	if _, err := io.WriteString(raw, offer); err != nil {
		return nil, err
	}
	plain := &plainConn{Conn: raw, skip: len(preface)}
	accepted, err := plain.expect(acceptance)
	if !accepted {
		return plain, err
	}
	return newConn(raw, onDamage), nil
}

// Server is the counterpart of Client. It also serves clients that offer no checksums.
func Server(raw net.Conn, onDamage func(from net.Addr)) (net.Conn, error) {
	plain := &plainConn{Conn: raw}
	for _, want := range []string{preface, settingsHeader} {
		if found, err := plain.expect(want); !found {
			return plain, err
		}
	}
	offered := false
	for _, want := range []string{firstSetting, secondSetting} {
		found, err := plain.expect(want)
		if err != nil {
			return nil, err
		}
		offered = offered || found
	}
	if !offered {
		return plain, nil
	}
	_, err := io.WriteString(raw, acceptance)
	return newConn(raw, onDamage), err
}

// IsOn reports whether a connection that Client or Server has returned has checksums.
func IsOn(c net.Conn) bool {
	_, ok := c.(*conn)
	return ok
}

// plainConn is a connection without checksums. It hides the handshake from its user.
type plainConn struct {
	net.Conn
	unread []byte // what the handshake has read
	skip   int    // length of what the handshake has written in the user's place
}

// Read implements net.Conn.
func (c *plainConn) Read(p []byte) (int, error) {
	if len(c.unread) == 0 {
		return c.Conn.Read(p)
	}
	n := copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

// Write implements net.Conn.
func (c *plainConn) Write(p []byte) (int, error) {
	if c.skip == 0 {
		return c.Conn.Write(p)
	}
	skipped := min(c.skip, len(p))
	c.skip -= skipped
	n, err := c.Conn.Write(p[skipped:])
	return skipped + n, err
}

// expect reads len(want) bytes, keeps them for Read, and reports whether they equal want.
func (c *plainConn) expect(want string) (bool, error) {
	got := make([]byte, len(want))
	_, err := io.ReadFull(c.Conn, got)
	c.unread = append(c.unread, got...)
	return err == nil && string(got) == want, err
}
