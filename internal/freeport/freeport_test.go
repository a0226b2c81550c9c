package freeport

import (
	"net"
	"runtime"
	"testing"
)

func TestReservedAddressIsExclusive(t *testing.T) {
	address := Address(t)
	runtime.GC()
	if reserve(address) == nil {
		t.Errorf("%s was reserved twice", address)
	}
	l, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
}

func TestAddressInUseIsNotReserved(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if reserve(l.Addr().String()) == nil {
		t.Errorf("%s was reserved although it has a listener", l.Addr())
	}
}
