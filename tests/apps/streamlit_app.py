"""The `app.py` of the guide's Streamlit command."""

import streamlit as st

st.subheader(f"Hello, {st.context.headers['x-verified-username']}")
left, right = st.columns(2)
number = left.slider("A number", 0, 10, 6)
left.write(f"{number} squared is {number**2}")
if file := right.file_uploader("A file"):
    right.write(f"{file.name} has {file.size:,} bytes")
    right.download_button("Download it", file.getvalue(), file.name)
