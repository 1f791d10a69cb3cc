import socket
import threading

import coterie

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
asked = threading.Event()


def serve():
    while True:
        question, asker = server.recvfrom(512)
        if b"silent" in question:
            asked.set()
        else:
            server.sendto(question[:2] + bytes([0x81, 0x83]) + question[4:], asker)


threading.Thread(target=serve, daemon=True).start()
coterie.connect("coterie://unknown.test").close()
client = coterie.connect("coterie://silent.test", secret=bytes(32))
asked.wait()
client.close()
del client
print("done")
