module fault-proxy

go 1.27
