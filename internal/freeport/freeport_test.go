package freeport

import (
	"fmt"
	"net"
	"os"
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

func TestRangeSkipsReservedPort(t *testing.T) {
	taken := firstPort + (os.Getpid()*stride+int(tried.Load())+3)%portCount
	_ = reserve(fmt.Sprint("127.0.0.1:", taken)) // if this fails, another process has the port
	first, err := ReserveRange(5)
	if err != nil || first <= taken && taken < first+5 {
		t.Fatalf("got 5 ports from %d and the error %v, want a range without %d", first, err, taken)
	}
	for port := first; port < first+5; port++ {
		if reserve(fmt.Sprint("127.0.0.1:", port)) == nil {
			t.Errorf("port %d was not reserved", port)
		}
	}
}
