//! WebSockets at `/socket`. Each message is taken for a request line, and the response's body goes to all
//! open sockets.

use parking_lot::Mutex;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::time::Duration;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Message, WebSocket, accept};

const REQUEST: &[u8] = b"GET /socket ";
/// A client that takes nothing for this long is disconnected, so that it does not block the others.
const WRITE_WITHIN: Duration = Duration::from_secs(1);

/// The sending halves.
static OPEN: Mutex<Vec<WebSocket<TcpStream>>> = Mutex::new(Vec::new());

/// Whether the request on this connection asks for a socket. It stays unread.
pub fn is_requested(stream: &TcpStream) -> bool {
    let mut begun = [0; REQUEST.len()];
    stream.peek(&mut begun).is_ok() && begun == REQUEST
}

/// Serves until the client leaves. `respond` carries a request out.
pub fn serve(stream: &TcpStream, respond: impl Fn(&str) -> String) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(WRITE_WITHIN))?;
    let mut socket = {
        // A client that has got its 101 must not miss the next broadcast.
        let mut open = OPEN.lock();
        let socket = accept(stream).map_err(|error| io::Error::other(error.to_string()))?;
        open.push(WebSocket::from_raw_socket(stream.try_clone()?, Role::Server, None));
        socket
    };
    while let Ok(Message::Text(line)) = socket.read() {
        broadcast(&Message::text(respond(line.as_str())));
    }
    stream.shutdown(Shutdown::Both)
}

fn broadcast(message: &Message) {
    OPEN.lock().retain_mut(|socket| {
        let is_sent = socket.send(message.clone()).is_ok();
        if !is_sent {
            // It fails if the connection has ended already.
            let _ = socket.get_ref().shutdown(Shutdown::Both);
        }
        is_sent
    });
}
