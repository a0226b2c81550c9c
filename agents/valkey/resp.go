package valkey

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
)

// This file has the server's side of RESP, the protocol of Valkey. The port needs no password, so the reader allocates
// nothing on the word of a client. The libraries for RESP have no such limits.

// The replies that are not a string, an int, an error, a list ([]any) or nil.
type (
	status  string // a simple string, such as OK
	mapping []any  // keys and values, alternating
	push    []any  // a message to a subscriber
)

var errProtocol = errors.New("ERR Protocol error")

// readCommand reads an array of strings, or the words of a line. The result may be empty.
func readCommand(r *bufio.Reader) ([]string, error) {
	line, err := readLine(r)
	if err != nil {
		return nil, err
	}
	if !strings.HasPrefix(line, "*") {
		return strings.Fields(line), nil
	}
	count, err := strconv.Atoi(line[1:])
	if err != nil || count < 0 || count > maxArguments {
		return nil, errProtocol
	}
	command := make([]string, count)
	for i := range command {
		if line, err = readLine(r); err != nil {
			return nil, err
		}
		size, err := strconv.Atoi(strings.TrimPrefix(line, "$"))
		if err != nil || line[0] != '$' || size < 0 || size > maxArgumentBytes {
			return nil, errProtocol
		}
		argument := make([]byte, size+len("\r\n"))
		if _, err := io.ReadFull(r, argument); err != nil {
			return nil, err
		}
		command[i] = string(argument[:size])
	}
	return command, nil
}

// readLine reads a line that fits into the reader's buffer.
func readLine(r *bufio.Reader) (string, error) {
	line, err := r.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		return "", errProtocol
	}
	return strings.TrimRight(string(line), "\r\n"), err
}

// appendReply encodes a reply in version 2 or 3 of the protocol.
func appendReply(b []byte, version int, reply any) []byte {
	list := func(kind byte, count int, items []any) []byte {
		b = fmt.Appendf(b, "%c%d\r\n", kind, count)
		for _, item := range items {
			b = appendReply(b, version, item)
		}
		return b
	}
	switch reply := reply.(type) {
	case string:
		return fmt.Appendf(b, "$%d\r\n%s\r\n", len(reply), reply)
	case status:
		return fmt.Appendf(b, "+%s\r\n", reply)
	case int:
		return fmt.Appendf(b, ":%d\r\n", reply)
	case error:
		return fmt.Appendf(b, "-%s\r\n", strings.Join(strings.Fields(reply.Error()), " "))
	case []any:
		return list('*', len(reply), reply)
	case mapping:
		if version == 3 {
			return list('%', len(reply)/2, reply)
		}
		return list('*', len(reply), reply)
	case push:
		if version == 3 {
			return list('>', len(reply), reply)
		}
		return list('*', len(reply), reply)
	}
	if version == 3 {
		return append(b, "_\r\n"...)
	}
	return append(b, "*-1\r\n"...)
}
